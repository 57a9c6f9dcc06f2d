// Renders a group's figures, and the state of its metadata and its actor.

import { h, fact } from "./dom.js";
import { storeNow } from "./clock.js";
import { amount, count, duration, isKnown, plural, rate } from "./format.js";
import { deadLettersOf, lagWithParts, oldestOf, sampleAge } from "./lag.js";
import { statusOf } from "./status.js";
import { ago } from "./times.js";

/** @import { GroupState } from "./group-state.js" */

/**
 * Prefers the values of the later reads, so that the page agrees with the shard map.
 * @param {Api.GroupResponse} summary
 * @param {GroupState | null} state
 * @returns {Api.GroupResponse}
 */
function latest(summary, state) {
  if (!state) return summary;
  const { shardCount, metadataVersion, groupEpoch, assignmentEpoch, updatedAt, problems } = state.assignments;
  return {
    ...summary,
    ...{ shardCount, metadataVersion, groupEpoch, assignmentEpoch, updatedAt, problems },
    state: state.assignments.state,
    liveMembers: Object.keys(state.assignments.grantedAssignments).length,
    flow: state.flow,
  };
}

/**
 * @param {GroupName} group
 * @param {Api.GroupResponse} summary
 * @param {GroupState | null} state
 */
export function groupHead(group, summary, state) {
  const current = latest(summary, state);
  const status = h("p", {}, statusOf(current, "big"));
  // Without usable metadata, the numbers in the summary are placeholders.
  if (!state) return status;
  const { flow, liveMembers, shardCount } = current;
  const title = "Of the keys with recent messages, those that keep failing, are declined or get dead letters";
  const facts = [
    fact("Published", rate(flow?.publishRate)),
    fact("Acknowledged", rate(flow?.ackRate)),
    fact("Lag", lagWithParts(flow?.total)),
    fact("Oldest", oldestOf(flow?.total)),
    fact("Dead letters", deadLettersOf(flow, group)),
    flow?.harmedKeysPercent ? fact("Failing keys", h("span", { title }, `${flow.harmedKeysPercent}%`)) : null,
    fact("Members", amount(liveMembers)),
    fact("Shards", amount(shardCount)),
    fact("Sampled", sampleAge(flow, storeNow())),
  ];
  return [status, h("dl", { class: "facts" }, facts)];
}

/**
 * @param {Api.GroupResponse} summary
 * @param {GroupState} state
 */
export function coordinationFacts(summary, state) {
  const current = latest(summary, state);
  const leaseMs = summary.controls?.memberLeaseTtlMs;
  const number = (/** @type {string} */ text, /** @type {string} */ title) =>
    h("span", { class: "number", title }, text);
  return [
    fact("State", current.state),
    fact("Assigned", amount(Object.values(state.assignments.currentAssignments).flat().length)),
    fact("Version", number(String(current.metadataVersion), `token ${summary.metadataToken}`)),
    fact(
      "Epochs",
      number(`${current.groupEpoch} / ${current.assignmentEpoch}`, "group epoch, assignment epoch"),
    ),
    leaseMs ? fact("Lease", duration(leaseMs)) : null,
    fact("Updated", ago(current.updatedAt)),
    actorFacts(state),
  ];
}

/**
 * Describes the task that serves the group on this coordinator instance.
 * @param {GroupState} state
 */
function actorFacts({ actor, assignments }) {
  const status = [
    actor.state.toLowerCase().replaceAll("_", " "),
    `${count(actor.inboxDepth)} queued`,
    plural(actor.restarts, "restart"),
  ];
  if (isKnown(actor.lastTransactionMs)) status.push(`last transaction ${count(actor.lastTransactionMs)} ms`);
  const details = [
    `revision ${actor.revision}`,
    plural(actor.transactions, "transaction"),
    plural(actor.conflicts, "conflict"),
    plural(actor.unknownOutcomes, "unknown outcome"),
  ];
  const facts = [fact("Actor", h("span", { title: details.join(", ") }, status.join(", ")))];
  if (actor.redisTimeBehindMs) {
    facts.push(fact("Redis time", `${duration(actor.redisTimeBehindMs)} behind the metadata`));
  }
  if (actor.running && !actor.expiryEnabled && !assignments.servedByOtherInstance) {
    facts.push(fact("This instance", "expiry grace period"));
  }
  return facts;
}
