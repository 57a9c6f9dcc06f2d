// Answers "is anything behind or stuck?" for the start page. Never says no without current samples.

import { h, fact } from "./dom.js";
import { isKnown, plural, rate } from "./format.js";
import { deadLettersOf, lagOf, sampleAge } from "./lag.js";
import { colourOf } from "./status.js";

/**
 * @param {Api.GroupList} list
 * @param {Api.Problem | undefined} memoryProblem
 */
function conclude({ groups, missing, omitted }, memoryProblem) {
  // A full Redis is named once, and not counted for each group.
  const isFullNode = (/** @type {Api.Problem} */ { kind, severity, shards }) =>
    kind === "REDIS_MEMORY" && severity === "ERROR" && !shards.length;
  const having = (/** @type {Api.Severity} */ severity) =>
    groups.filter(({ problems }) => problems?.find((problem) => !isFullNode(problem))?.severity === severity);
  const degraded = having("ERROR").length + (omitted?.withErrors ?? 0);
  const warned = having("WARNING").length + (omitted?.withWarnings ?? 0);
  const listedUnsampled = groups.filter(({ healthy, flow }) => healthy && !flow?.total && !flow?.stale);
  const unsampled = listedUnsampled.length + (omitted?.unsampled ?? 0);
  // The most severe finding comes first and decides the colour.
  const findings = [
    { number: degraded, kind: "bad", one: "is degraded", many: "are degraded" },
    { number: missing.length, kind: "bad", one: "has no metadata", many: "have no metadata" },
    { number: warned, kind: "busy", one: "needs attention", many: "need attention" },
    { number: unsampled, kind: "", one: "is not sampled yet", many: "are not sampled yet" },
  ].filter(({ number }) => number > 0);
  const texts = findings.map(({ number, one, many }) => plural(number, `group ${one}`, `groups ${many}`));
  const kind = findings[0]?.kind ?? "good";
  if (!memoryProblem) return { kind, text: texts.join(", ") || "Nothing is behind or stuck" };
  return {
    kind: kind === "bad" ? kind : colourOf(memoryProblem),
    text: [memoryProblem.title, ...texts].join(", "),
  };
}

/**
 * @param {Api.GroupList} list
 * @param {{health: Api.Health | null, receivedAt: number, isStale: boolean}} page
 */
export function verdict(list, { health, receivedAt, isStale }) {
  if (!list.groups.length && !list.missing.length) return null;
  const { kind, text } = isStale
    ? { kind: "bad", text: "Cannot tell whether anything is behind or stuck" }
    : conclude(list, health?.memoryProblems?.[0]?.problem);
  const properties = { class: "verdict", "data-kind": kind || null };
  return h("div", properties, h("strong", { role: "status" }, text), totals(list, receivedAt));
}

/**
 * Renders the sums over all sampled groups, with the age of the oldest sample.
 * @param {Api.GroupList} list
 * @param {number} receivedAt
 */
function totals({ groups, omitted }, receivedAt) {
  const flows = groups.flatMap(({ streamPrefix, flow }) =>
    flow?.total ? [{ ...flow, streamPrefix, total: flow.total }] : [],
  );
  if (!flows.length) return null;
  // The groups of a stream all see the same messages.
  const onePerStream = [...new Map(flows.map((flow) => [flow.streamPrefix, flow])).values()];
  const total = {
    lag: flows.reduce((sum, flow) => sum + flow.total.lag, omitted?.lag ?? 0),
    lagIsAtLeast: Boolean(omitted?.lagIsAtLeast) || flows.some((flow) => flow.total.lagIsAtLeast),
  };
  const parts = [...flows, omitted];
  const dead = { deadLetters: sumOf(parts, "deadLetters"), deadLetterRate: sumOf(parts, "deadLetterRate") };
  const oldest = flows.reduce((oldest, flow) =>
    (flow.sampleAgeMs ?? 0) > (oldest.sampleAgeMs ?? 0) ? flow : oldest,
  );
  return h(
    "dl",
    { class: "facts" },
    fact("Published", rate(sumOf([...onePerStream, omitted], "publishRate"))),
    fact("Acknowledged", rate(sumOf(parts, "ackRate"))),
    fact("Total lag", lagOf(total)),
    fact("Dead letters", deadLettersOf(dead)),
    fact("Sampled", sampleAge(oldest, receivedAt)),
  );
}

/**
 * Adds up the known values of a field. Returns null if there are none.
 * @param {(Api.GroupLag | Api.OmittedGroups | null | undefined)[]} parts
 * @param {"publishRate" | "ackRate" | "deadLetters" | "deadLetterRate"} field
 */
function sumOf(parts, field) {
  const known = parts.map((part) => part?.[field]).filter(isKnown);
  return known.length ? known.reduce((sum, value) => sum + value) : null;
}
