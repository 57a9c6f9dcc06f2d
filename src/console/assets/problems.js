// Renders the coordinator's list of a group's problems.

import { h, badge, fact, isolated } from "./dom.js";
import { chip } from "./map.js";
import { nextStep } from "./next-step.js";
import { cutNote, listedKey } from "./payloads.js";
import { titleBadge } from "./status.js";
import { countdown, elapsed } from "./times.js";
import { exact } from "./values.js";

/** @import { GroupState } from "./group-state.js" */
/** @import { MemberTags } from "./model.js" */
/** @import { StepContext } from "./next-step.js" */

const MAX_PROBLEMS = 24;

/**
 * The text for a group without problems.
 * @type {Partial<Record<Api.GroupState, string>>}
 */
const WITHOUT_PROBLEMS = {
  STABLE: "Stable: every member owns its target assignment.",
  EMPTY: "Empty: no members have joined.",
};

/**
 * Renders a problem in a list: a `subject` such as its group, and its title.
 * @param {Api.Problem} problem
 * @param {Content} subject
 */
export function problemLine(problem, subject) {
  return h("p", { class: "problem-line" }, subject, titleBadge(problem));
}

/**
 * Renders the key that a problem is about, as a link.
 * @param {Api.FieldText} key
 * @param {GroupName} group
 */
export function keyLine(key, group) {
  return h("p", { class: "message" }, "Key: ", isolated(listedKey(key, group)));
}

/**
 * @param {GroupState} state
 * @param {StepContext} context
 * @param {MemberTags} tags
 */
export function problemList({ assignments, flow }, context, tags) {
  const { problems, invariantViolations, state } = assignments;
  const rows = [
    ...invariantViolations.map(violationRow),
    ...problems.slice(0, MAX_PROBLEMS).map((problem) => problemRow(problem, context, tags)),
  ];
  if (problems.length > MAX_PROBLEMS)
    rows.push(h("li", { class: "muted" }, `and ${problems.length - MAX_PROBLEMS} more`));
  if (!rows.length && !flow.total)
    rows.push(h("li", { class: "muted" }, "Whether messages flow is unknown until the group is sampled."));
  if (!rows.length) rows.push(h("li", { class: "stable" }, WITHOUT_PROBLEMS[state] ?? "Nothing is pending."));
  return h("ul", { class: "problems" }, rows);
}

/**
 * @param {Api.Problem} problem
 * @param {StepContext} context
 * @param {MemberTags} tags
 */
function problemRow(problem, context, tags) {
  const { kind, severity, memberId, detail, commonError, key, tenant, since, until } = problem;
  const times = [
    since && fact("for", elapsed(since)),
    until && fact("ends in at most", countdown(until, "any moment")),
  ];
  return h(
    "li",
    { "data-problem": kind, "data-severity": severity, "data-key": `${kind} ${memberId}` },
    h(
      "div",
      { class: "problem-head" },
      titleBadge(problem),
      memberId && [chip(tags, memberId), h("span", { class: "name" }, memberId)],
      (since || until) && h("dl", { class: "facts" }, times),
    ),
    h("p", { class: "message" }, detail),
    commonError &&
      h(
        "p",
        { class: "message" },
        "Commonest error: ",
        h("code", {}, exact(commonError)),
        cutNote(commonError),
      ),
    key && keyLine(key, context.group),
    tenant && h("p", { class: "message" }, "Tenant with the largest backlog: ", isolated(listedKey(tenant))),
    nextStep(problem.nextStep, context),
  );
}

/** @param {Api.ViolationRow} violation */
function violationRow({ invariant, detail }) {
  return h(
    "li",
    { "data-severity": "ERROR" },
    badge("invariant", "bad"),
    h("span", {}, `${invariant}: ${detail}. This is a bug: please report it with the group metadata.`),
  );
}
