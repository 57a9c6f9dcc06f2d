// Renders the coordinator's list of a group's problems.

import { h, badge, button, fact, isolated, replace } from "./dom.js";
import { countdown, elapsed, millis, tick } from "./format.js";
import { chip } from "./map.js";
import { problemLabel } from "./model.js";
import { listedKey } from "./payloads.js";
import { colourOf } from "./status.js";
import { groupUrl } from "./urls.js";

const MAX_PROBLEMS = 24;

/** The text for a group without problems, by group state. */
const WITHOUT_PROBLEMS = {
  STABLE: "Stable: every member owns its target assignment.",
  EMPTY: "Empty: no members have joined.",
};

/** The tab that has the details of a problem, and the text of the link to it. */
function detailsOf({ kind, shards, memberId }) {
  if (kind === "DEAD_LETTERS") return ["dead-letters", "Show the dead letters"];
  if (kind === "RESIZING" || kind === "RESIZE_BLOCKED") return ["coordination", "Show the resize"];
  return shards.length || memberId ? ["shards", "Show shards"] : null;
}

/** Renders a problem as one paragraph, after an optional `subject` such as its group. */
export function problemLine({ severity, message, commonError, key, hint }, subject = null, group = null) {
  return h(
    "p",
    { class: severity === "ERROR" ? "error" : "message" },
    subject,
    `${message}.`,
    commonError ? [" ", errorText(commonError)] : null,
    key ? [" ", keyLine(key, group)] : null,
    hint ? ` Hint: ${hint}.` : null,
  );
}

/** Renders the key that a problem is about. With a `group`, it is a link. */
function keyLine(key, group) {
  return ["Key: ", isolated(listedKey(key, group)), "."];
}

/** Renders a handler's error, which is untrusted text. */
function errorText(error) {
  return ["Commonest error: ", h("code", {}, isolated(error)), "."];
}

export class Problems {
  /** `onRepair` is null for users who may not repair shards. */
  constructor(group, tags, { onRepair }) {
    this.group = group;
    this.tags = tags;
    this.onRepair = onRepair;
    this.list = h("ul", { class: "problems" });
    this.element = h("div", {}, this.list);
  }

  update({ problems, invariantViolations: violations, state }) {
    const renderKey = JSON.stringify([problems, violations, state]);
    if (renderKey === this.renderKey) return;
    this.renderKey = renderKey;
    const rows = [
      ...violations.map(violationRow),
      ...problems.slice(0, MAX_PROBLEMS).map((problem) => this.row(problem)),
    ];
    if (problems.length > MAX_PROBLEMS)
      rows.push(h("li", { class: "muted" }, `and ${problems.length - MAX_PROBLEMS} more`));
    if (!rows.length)
      rows.push(h("li", { class: "stable" }, WITHOUT_PROBLEMS[state] ?? "Nothing is pending."));
    replace(this.list, rows);
  }

  row(problem) {
    const { kind, severity, memberId, message, commonError, key, hint, since, until, shards } = problem;
    const times = [
      since ? fact("for", elapsed(millis(since))) : null,
      until ? fact("ends in at most", countdown(millis(until), "any moment")) : null,
    ];
    return h(
      "li",
      { "data-problem": kind, "data-severity": severity },
      h(
        "div",
        { class: "problem-head" },
        badge(problemLabel(kind), colourOf(problem)),
        memberId ? [chip(this.tags, memberId), h("span", { class: "name" }, memberId)] : null,
        since || until ? h("dl", { class: "facts" }, times) : null,
        this.detailsLink(problem),
      ),
      h("p", { class: "message" }, message),
      commonError ? h("p", { class: "message" }, errorText(commonError)) : null,
      key ? h("p", { class: "message" }, keyLine(key, this.group)) : null,
      hint ? h("p", { class: "message" }, `Hint: ${hint}.`) : null,
      this.onRepair && kind === "SHARD_MISSING"
        ? button("Repair shards", this.onRepair, { "data-key": `repair-${shards[0].shardIndex}` })
        : null,
    );
  }

  detailsLink(problem) {
    const [tab, text] = detailsOf(problem) ?? [];
    const key = `details-${problem.kind}-${problem.memberId}`;
    return tab ? h("a", { href: groupUrl(this.group, tab), "data-key": key }, text) : null;
  }

  tick() {
    tick(this.element);
  }
}

function violationRow({ invariant, detail }) {
  return h(
    "li",
    { "data-severity": "ERROR" },
    badge("invariant", "bad"),
    h("span", {}, `${invariant}: ${detail}. This is a bug: please report it with the group metadata.`),
  );
}
