// The status of a group: the kind of its most serious problem.

import { h, badge } from "./dom.js";
import { problemLabel } from "./model.js";

/** The colour of each severity, most urgent first. */
const COLOURS = { ERROR: "bad", WARNING: "busy", INFO: "off" };

export function colourOf({ severity }) {
  return COLOURS[severity];
}

/** Returns a number that is lower for a more urgent status. */
export function statusRank({ problems = [] }) {
  const severities = Object.keys(COLOURS);
  return problems.length ? severities.indexOf(problems[0].severity) : severities.length;
}

export function isBroken(group) {
  return statusRank(group) === 0;
}

/** Renders the status as a badge, followed in plain text by the other kinds of problem. */
export function statusOf({ problems = [], errorCode, flow }, size = "") {
  // Without a sample, nothing shows that messages flow.
  if (!problems.length)
    return flow?.total ? badge("ok", `${size} good`) : badge("not sampled", `${size} off`);
  const [first, ...others] = new Set(problems.map(({ kind }) => problemLabel(kind)));
  return [
    badge(errorCode ?? first, `${size} ${colourOf(problems[0])}`),
    others.length ? [" ", h("span", { class: "muted" }, others.join(", "))] : null,
  ];
}
