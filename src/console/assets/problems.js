// Renders the coordinator's list of a group's problems.

import { h, badge, fact, isolated, replace } from "./dom.js";
import { countdown, elapsed, millis, tick } from "./format.js";
import { chip } from "./map.js";
import { nextStep } from "./next-step.js";
import { listedKey } from "./payloads.js";
import { titleBadge } from "./status.js";

const MAX_PROBLEMS = 24;

/** The text for a group without problems, by group state. */
const WITHOUT_PROBLEMS = {
  STABLE: "Stable: every member owns its target assignment.",
  EMPTY: "Empty: no members have joined.",
};

/** Renders a problem in a list: a `subject` such as its group, and its title. */
export function problemLine(problem, subject) {
  return h("p", { class: "problem-line" }, subject, titleBadge(problem));
}

/** Renders the key that a problem is about, as a link. */
export function keyLine(key, group) {
  return h("p", { class: "message" }, "Key: ", isolated(listedKey(key, group)));
}

/** Renders a tenant's name, which is untrusted text. */
function tenantLine(tenant) {
  return h("p", { class: "message" }, "Tenant with the largest backlog: ", isolated(listedKey(tenant)));
}

/** Renders a handler's error, which is untrusted text. */
function errorLine(error) {
  return h("p", { class: "message" }, "Commonest error: ", h("code", {}, isolated(error)));
}

export class Problems {
  /** `onChange` opens the dialog for the action of a next step. */
  constructor(group, tags, { session, onChange }) {
    Object.assign(this, { group, tags, session, onChange });
    this.list = h("ul", { class: "problems" });
    this.element = h("div", {}, this.list);
  }

  update({ problems, invariantViolations: violations, state }, isSampled) {
    const renderKey = JSON.stringify([problems, violations, state, isSampled]);
    if (renderKey === this.renderKey) return;
    this.renderKey = renderKey;
    const rows = [
      ...violations.map(violationRow),
      ...problems.slice(0, MAX_PROBLEMS).map((problem) => this.row(problem)),
    ];
    if (problems.length > MAX_PROBLEMS)
      rows.push(h("li", { class: "muted" }, `and ${problems.length - MAX_PROBLEMS} more`));
    if (!rows.length && !isSampled)
      rows.push(h("li", { class: "muted" }, "Whether messages flow is unknown until the group is sampled."));
    if (!rows.length)
      rows.push(h("li", { class: "stable" }, WITHOUT_PROBLEMS[state] ?? "Nothing is pending."));
    replace(this.list, rows);
  }

  row(problem) {
    const { kind, severity, memberId, detail, commonError, key, tenant, since, until } = problem;
    const { group, session, onChange } = this;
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
        titleBadge(problem),
        memberId ? [chip(this.tags, memberId), h("span", { class: "name" }, memberId)] : null,
        since || until ? h("dl", { class: "facts" }, times) : null,
      ),
      h("p", { class: "message" }, detail),
      commonError ? errorLine(commonError) : null,
      key ? keyLine(key, group) : null,
      tenant ? tenantLine(tenant) : null,
      nextStep(problem.nextStep, { group, session, onChange, id: `${kind}-${memberId}` }),
    );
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
