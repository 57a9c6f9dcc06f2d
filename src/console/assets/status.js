// The status of a group: the titles of its problems.

import { h, badge } from "./dom.js";

/** A list shows at most this many titles for one group. */
const MAX_TITLES = 3;

/** The colour of each severity, most urgent first. */
const COLOURS = { ERROR: "bad", WARNING: "busy", INFO: "off" };

/** @param {Api.Problem} problem */
export function colourOf({ severity }) {
  return COLOURS[severity];
}

/**
 * Returns a number that is lower for a more urgent status.
 * @param {Api.GroupResponse} group
 */
export function statusRank({ problems = [] }) {
  const severities = Object.keys(COLOURS);
  return problems[0] ? severities.indexOf(problems[0].severity) : severities.length;
}

/** @param {Api.GroupResponse} group */
export function isBroken(group) {
  return statusRank(group) === 0;
}

/**
 * Renders a problem's title in the colour of its severity.
 * @param {Api.Problem} problem
 */
export function titleBadge(problem, size = "") {
  return badge(problem.title, `title ${size} ${colourOf(problem)}`);
}

/**
 * Renders the titles of the most serious problems.
 * @param {Api.GroupResponse} group
 */
export function statusOf({ problems = [], flow }, size = "") {
  // Without a sample, nothing shows that messages flow.
  if (!problems.length)
    return flow?.total ? badge("ok", `${size} good`) : badge("unknown: not sampled yet", `title ${size} off`);
  const distinct = problems.filter(
    (problem, at) => problems.findIndex(({ title }) => title === problem.title) === at,
  );
  // A loss of messages is never left out.
  const shown = distinct.filter(({ kind }, at) => at < MAX_TITLES || kind === "TRIMMED");
  const omitted = distinct.length - shown.length;
  return h(
    "span",
    { class: "titles" },
    shown.map((problem) => titleBadge(problem, size)),
    omitted ? h("small", {}, `and ${omitted} more`) : null,
  );
}
