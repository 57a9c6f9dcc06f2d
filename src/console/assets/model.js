// View models and labels. Shard states and problems come from the API and are not derived here.

import { count, indexesOf, plural } from "./format.js";
import { millis } from "./times.js";

/** @import { GroupState } from "./group-state.js" */
/** @typedef {ReturnType<typeof groupModel>} GroupModel */
/** @typedef {GroupModel["shards"][number]} Shard */
/** @typedef {ReturnType<typeof memberModel>} Member */

export const STATES = {
  OWNED: "owned",
  DRAINING: "draining",
  HELD: "shard hold",
  PENDING: "pending",
  UNOWNED: "unowned",
  PAUSED: "paused",
};

/**
 * Turns a kind such as NO_CONSUMER into "no consumer".
 * @param {string} kind
 */
export function problemLabel(kind) {
  return kind.toLowerCase().replaceAll("_", " ");
}

/**
 * Causes of member terminations and of holds.
 * @type {Record<string, string>}
 */
export const CAUSES = {
  LEFT: "left the group",
  LEASE_EXPIRED: "lease expired",
  PROCESS_ENDED: "process ended",
  REBALANCE_TIMEOUT: "did not release shards in time",
  NOT_SYNCHRONISED: "did not resynchronise in time",
  OWNERSHIP_VIOLATION: "reported shards that it was not granted",
  EVICTED: "evicted by an operator",
  SUPERSEDED: "replaced by another process with the same id",
  LOST_WRITES: "reported shards after metadata loss",
};

/**
 * The API calls a completed migration DEPRECATED, which refers to the old shard count.
 * @param {string} state
 */
export function migrationState(state) {
  return state === "DEPRECATED" ? "COMPLETED" : state;
}

/** @param {Api.MigrationResponse} migration */
export function migrationTitle({ kind, fromShardCount, toShardCount }) {
  const target = plural(toShardCount, "shard");
  return kind === "REPAIR" ? `repair to ${target}` : `${count(fromShardCount)} → ${target}`;
}

/**
 * Formats a backlog's lag, marking a lower bound with "≥".
 * @param {Maybe<Pick<Api.Backlog, "lag" | "lagIsAtLeast">>} backlog
 */
export function lagText(backlog) {
  return `${backlog?.lagIsAtLeast ? "≥ " : ""}${count(backlog?.lag)}`;
}

/**
 * Names a message. IDs are unique only within a shard.
 * @param {Api.MessageRef} message
 */
export function placeOf({ shardIndex, id }) {
  return `${id} in shard ${shardIndex}`;
}

/**
 * Compares two stream entry IDs, for sorting.
 * @param {string} one
 * @param {string} other
 */
export function compareIds(one, other) {
  return Number(idAsNumber(one) - idAsNumber(other));
}

/**
 * Returns the time part of an entry ID, in milliseconds since the Unix epoch.
 * @param {string} id
 */
export function idMillis(id) {
  return Number(id.split("-")[0]);
}

/**
 * Joins the two 64-bit parts of an entry ID.
 * @param {string} id
 */
function idAsNumber(id) {
  return id.split("-").reduce((number, part) => (number << 64n) + BigInt(part), 0n);
}

/** The number of `--member-N` colours in the style sheets. */
export const COLOURS = 12;

/** Assigns each member a letter and a colour that stay fixed while the page is open. */
export class MemberTags {
  /** @type {Map<string, {text: string, colour: number}>} */
  tags = new Map();

  /** @param {string} memberId */
  of(memberId) {
    let tag = this.tags.get(memberId);
    if (!tag) {
      const number = this.tags.size;
      tag = { text: letters(number), colour: number % COLOURS };
      this.tags.set(memberId, tag);
    }
    return tag;
  }
}

/**
 * Converts 0, 1, … to A, B, … Z, AA, AB, …
 * @param {number} number
 * @returns {string}
 */
function letters(number) {
  const rest = number % 26;
  return (number >= 26 ? letters(Math.floor(number / 26) - 1) : "") + String.fromCharCode(65 + rest);
}

/** @param {GroupState} state */
export function groupModel({ assignments, members, flow, ordering }) {
  const replaying = new Set(indexesOf(ordering?.replaying ?? []));
  const samples = new Map(flow.shards?.map((row) => [row.shardIndex, row]));
  // The problems are sorted, so each shard keeps its most serious one.
  const problems = new Map(
    assignments.problems
      .toReversed()
      .flatMap((problem) => problem.shards.map((shard) => [shard.shardIndex, problem])),
  );
  // Deadlines are not enforced while writes are blocked, so no timers are shown.
  const isBlocked = Boolean(assignments.blocked);
  const withoutDeadlines = isBlocked
    ? { unconfirmedSince: null, drainingSince: null, leaseEndsAt: null }
    : {};
  const byId = new Map(
    members.members.map((row) => [row.memberId, { ...memberModel(row, assignments), ...withoutDeadlines }]),
  );
  const shards = (assignments.shards ?? []).map((row) => {
    const holder = byId.get(row.holderMemberId ?? "");
    return {
      index: row.shardIndex,
      state: row.state,
      isUnconfirmed: Boolean(row.unconfirmed),
      problem: problems.get(row.shardIndex),
      holder: row.holderMemberId ?? null,
      target: row.targetMemberId ?? null,
      heldFor: row.heldBy,
      cause: row.holdCause,
      inFlight: row.inFlight ?? null,
      until: isBlocked ? null : millis(row.until),
      since: holder?.drainingSince ?? null,
      fencedAt: holder?.fencedAt ?? null,
      silentSince: holder?.silentSince ?? null,
      sample: samples.get(row.shardIndex),
      isReplayed: replaying.has(row.shardIndex),
      isRemoved: row.shardIndex >= assignments.shardCount,
    };
  });
  return { shards, isBlocked, members: [...byId.values()] };
}

/** @param {Api.MemberRow} row */
function drainingSince(row) {
  const deadline = millis(row.rebalanceDeadlineAt);
  return deadline === null ? null : deadline - row.rebalanceTimeoutMs;
}

/**
 * @param {Api.MemberRow} row
 * @param {Api.Assignments} assignments
 */
function memberModel(row, assignments) {
  const draining = assignments.revokeProgress.filter((item) => item.memberId === row.memberId);
  return {
    id: row.memberId,
    isBlocked: Boolean(assignments.blocked),
    name: row.memberName,
    state: row.state,
    live: ["STARTING", "ACTIVE", "LEAVING"].includes(row.state),
    termination: row.termination,
    endedAt: millis(row.terminatedAt),
    epoch: row.memberEpoch,
    confirmedEpoch: row.confirmedMemberEpoch,
    version: row.metadataVersion,
    reads: indexesOf(row.currentShards),
    target: indexesOf(row.targetShards),
    unconfirmed: indexesOf(row.unconfirmedShards),
    unconfirmedSince: millis(row.unconfirmedSince),
    draining: indexesOf(draining),
    // The sum is unknown if any shard's count is.
    inFlight: draining.some((item) => item.inFlight === null)
      ? null
      : draining.reduce((sum, item) => sum + (item.inFlight ?? 0), 0),
    drainingSince: drainingSince(row),
    fencedAt: millis(draining[0]?.deadline),
    freeAt: millis(draining[0]?.until),
    silentSince: millis(draining[0]?.silentSince),
    lastHeartbeatAt: millis(row.lastHeartbeatAt),
    leaseEndsAt: millis(row.memberLeaseExpiresAt),
    hasWill: row.hasWill,
  };
}
