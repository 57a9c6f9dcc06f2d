// View models and labels. Shard states and problems come from the API and are not derived here.

import { count, millis, plural } from "./format.js";

export const STATES = {
  OWNED: "owned",
  DRAINING: "draining",
  HELD: "shard hold",
  PENDING: "pending",
  UNOWNED: "unowned",
  PAUSED: "paused",
};

/** Turns a kind such as NO_CONSUMER into "no consumer". */
export function problemLabel(kind) {
  return kind.toLowerCase().replaceAll("_", " ");
}

/** Causes of member terminations and of holds. */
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

/** The API calls a completed migration DEPRECATED, which refers to the old shard count. */
export function migrationState(state) {
  return state === "DEPRECATED" ? "COMPLETED" : state;
}

export function migrationTitle({ kind, fromShardCount, toShardCount }) {
  const target = plural(toShardCount, "shard");
  return kind === "REPAIR" ? `repair to ${target}` : `${count(fromShardCount)} → ${target}`;
}

/** Formats a backlog's lag, marking a lower bound with "≥". */
export function lagText(backlog) {
  return `${backlog?.lagIsAtLeast ? "≥ " : ""}${count(backlog?.lag)}`;
}

/** Compares two stream entry IDs, for sorting. */
export function compareIds(one, other) {
  return Number(idAsNumber(one) - idAsNumber(other));
}

/** Returns the time part of an entry ID, in milliseconds since the Unix epoch. */
export function idMillis(id) {
  return Number(id.split("-")[0]);
}

/** Joins the two 64-bit parts of an entry ID. */
function idAsNumber(id) {
  return id.split("-").reduce((number, part) => (number << 64n) + BigInt(part), 0n);
}

/** The number of `--member-N` colours in the style sheets. */
export const COLOURS = 12;

/** Assigns each member a letter and a colour that stay fixed while the page is open. */
export class MemberTags {
  constructor() {
    this.tags = new Map();
  }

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

/** Converts 0, 1, … to A, B, … Z, AA, AB, … */
function letters(number) {
  const rest = number % 26;
  return (number >= 26 ? letters(Math.floor(number / 26) - 1) : "") + String.fromCharCode(65 + rest);
}

const index = (shard) => shard.shardIndex;

export function groupModel(assignments, members, flow, ordering) {
  const replaying = new Set(ordering?.replaying.map(index));
  const samples = new Map(flow.shards?.map((row) => [row.shardIndex, row]));
  // The problems are sorted, so each shard keeps its most serious one.
  const problems = new Map(
    assignments.problems
      .toReversed()
      .flatMap((problem) => problem.shards.map((shard) => [index(shard), problem])),
  );
  // Deadlines are not enforced while writes are blocked, so no timers are shown.
  const isBlocked = Boolean(assignments.blocked);
  const withoutDeadlines = isBlocked
    ? { isBlocked, unconfirmedSince: null, drainingSince: null, leaseEndsAt: null }
    : {};
  const byId = new Map(
    members.members.map((row) => [row.memberId, { ...memberModel(row, assignments), ...withoutDeadlines }]),
  );
  const shards = assignments.shards.map((row) => {
    const holder = byId.get(row.holderMemberId);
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
  const counts = Object.fromEntries(Object.keys(STATES).map((state) => [state, 0]));
  for (const shard of shards) counts[shard.state] += 1;
  return { shards, counts, isBlocked, members: [...byId.values()] };
}

function drainingSince(row) {
  const deadline = millis(row.rebalanceDeadlineAt);
  return deadline === null ? null : deadline - row.rebalanceTimeoutMs;
}

function memberModel(row, assignments) {
  const draining = assignments.revokeProgress.filter((item) => item.memberId === row.memberId);
  return {
    id: row.memberId,
    name: row.memberName,
    state: row.state,
    live: ["STARTING", "ACTIVE", "LEAVING"].includes(row.state),
    termination: row.termination,
    endedAt: millis(row.terminatedAt),
    epoch: row.memberEpoch,
    confirmedEpoch: row.confirmedMemberEpoch,
    version: row.metadataVersion,
    reads: row.currentShards.map(index),
    target: row.targetShards.map(index),
    unconfirmed: row.unconfirmedShards.map(index),
    unconfirmedSince: millis(row.unconfirmedSince),
    draining: draining.map(index),
    // The sum is unknown if any shard's count is.
    inFlight: draining.some((item) => item.inFlight === null)
      ? null
      : draining.reduce((sum, item) => sum + item.inFlight, 0),
    drainingSince: drainingSince(row),
    fencedAt: millis(draining[0]?.deadline),
    freeAt: millis(draining[0]?.until),
    silentSince: millis(draining[0]?.silentSince),
    lastHeartbeatAt: millis(row.lastHeartbeatAt),
    leaseEndsAt: millis(row.memberLeaseExpiresAt),
    hasWill: row.hasWill,
  };
}
