// One group as the pages show it: what `/assignments` and `/members` say, shard by shard and member by member.

import { millis } from "./format.js";

/** How it is with a shard. */
export const STATES = {
  OWNED: "owned",
  DRAINING: "draining",
  HELD: "on hold",
  PENDING: "waiting to be read",
  UNOWNED: "unowned",
};

const COLOURS = 12;

/** A short name and a colour for each member: the same as long as the page is open, whoever comes and goes. */
export class Tags {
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

/** A, B, … Z, AA, AB, … */
function letters(number) {
  const rest = number % 26;
  return (number >= 26 ? letters(Math.floor(number / 26) - 1) : "") + String.fromCharCode(65 + rest);
}

const index = (shard) => shard.shardIndex;

export function groupModel(assignments, members) {
  const live = new Map();
  for (const row of members.members) if (row.state === "STARTING" || row.state === "ACTIVE" || row.state === "LEAVING") live.set(row.memberId, row);
  const shards = new Map();
  const shard = (number) => {
    let found = shards.get(number);
    if (!found) {
      found = { index: number, state: "UNOWNED", holder: null, target: null, reads: false, inFlight: null, since: null, until: null };
      shards.set(number, found);
    }
    return found;
  };
  for (let number = 0; number < assignments.shardCount; number += 1) shard(number);
  for (const [id, list] of Object.entries(assignments.targetAssignment)) for (const row of list) shard(row.shardIndex).target = id;
  for (const [id, list] of Object.entries(assignments.grantedAssignments)) for (const row of list) shard(row.shardIndex).holder = id;
  for (const [id, list] of Object.entries(assignments.currentAssignments)) {
    for (const row of list) {
      const one = shard(row.shardIndex);
      one.holder = id;
      one.reads = true;
    }
  }
  for (const row of assignments.revokeProgress) {
    const one = shard(row.shardIndex);
    const member = live.get(row.memberId);
    one.holder = row.memberId;
    one.state = "DRAINING";
    one.inFlight = row.inFlight;
    one.reported = row.state;
    one.fencedAt = millis(row.deadline);
    one.until = millis(row.until ?? row.deadline);
    one.silentSince = millis(row.silentSince);
    // The time a member has begins when it is first told to give something back.
    one.since = member ? drainsSince(member) : null;
  }
  const holds = new Map();
  for (const row of assignments.holds) {
    const known = holds.get(row.shardIndex);
    if (!known || millis(row.until) > millis(known.until)) holds.set(row.shardIndex, row);
  }
  const waits = new Map(assignments.pendingShards.map((row) => [row.shardIndex, row]));
  const now = millis(assignments.readAt ?? assignments.updatedAt);
  for (const one of shards.values()) {
    const wait = waits.get(one.index);
    if (wait) one.waitsFor = wait.waitsFor;
    if (one.state === "DRAINING") continue;
    const hold = holds.get(one.index);
    if (one.holder !== null) one.state = "OWNED";
    else if (hold && millis(hold.until) > now) Object.assign(one, { state: "HELD", heldFor: hold.memberId, cause: hold.cause, until: hold.renewed ? null : millis(hold.until) });
    else if (one.target !== null) one.state = "PENDING";
  }
  // Nothing can be recorded: what was recorded last stands, and no time runs that it names.
  const isBlocked = Boolean(assignments.reasons?.some((row) => row.reason === "BLOCKED"));
  for (const one of shards.values()) one.isRemoved = one.index >= assignments.shardCount;
  if (isBlocked) for (const one of shards.values()) Object.assign(one, { since: null, until: null, fencedAt: null, silentSince: null });
  const all = [...shards.values()].sort((a, b) => a.index - b.index);
  const counts = Object.fromEntries(Object.keys(STATES).map((state) => [state, 0]));
  for (const one of all) counts[one.state] += 1;
  const timeless = isBlocked ? { isBlocked, unreadSince: null, drainsSince: null, fencedAt: null, freeAt: null, silentSince: null, leaseEndsAt: null } : {};
  const rows = members.members.map((row) => ({ ...memberModel(row, live.has(row.memberId), assignments), ...timeless }));
  return { shards: all, counts, isBlocked, members: rows };
}

function drainsSince(row) {
  const deadline = millis(row.rebalanceDeadlineAt);
  return deadline === null ? null : deadline - row.rebalanceTimeoutMs;
}

function memberModel(row, live, assignments) {
  const draining = assignments.revokeProgress.filter((one) => one.memberId === row.memberId);
  return {
    id: row.memberId,
    name: row.memberName,
    state: row.state,
    live,
    termination: row.termination,
    endedAt: millis(row.terminatedAt),
    epoch: row.memberEpoch,
    confirmedEpoch: row.confirmedMemberEpoch,
    version: row.metadataVersion,
    reads: row.currentShards.map(index),
    target: row.targetShards.map(index),
    pending: row.pendingShards.map(index),
    // Granted, and not reported as read.
    unread: (row.unreadShards ?? []).map(index),
    unreadSince: millis(row.unreadSince),
    draining: draining.map(index),
    // What is not reported about one shard makes the sum unknown.
    inFlight: draining.some((one) => one.inFlight === null) ? null : draining.reduce((sum, one) => sum + one.inFlight, 0),
    drainsSince: drainsSince(row),
    timeout: row.rebalanceTimeoutMs,
    // When it is fenced: later than its deadline while the coordinator is out of service.
    fencedAt: millis(draining[0]?.deadline),
    // When others may read what it drains at the latest, and since when it has sent no heartbeat.
    freeAt: millis(draining[0]?.until),
    silentSince: millis(draining[0]?.silentSince),
    heardAt: millis(row.lastHeartbeatAt),
    leaseEndsAt: millis(row.memberLeaseExpiresAt),
    workers: row.activeConsumerWorkers,
    concurrency: row.runtimeMaxConcurrency,
    instance: row.instanceId,
  };
}

/** Lag and read records over a group's shards. `null`: not known of any. */
export function totals(offsets) {
  const sum = { lag: null, atLeast: false, unknown: 0, pending: null, added: null, read: null, shards: offsets.shards.length };
  const add = (name, value) => {
    if (value !== null && value !== undefined) sum[name] = (sum[name] ?? 0) + value;
  };
  let addedUnknown = false;
  let readUnknown = false;
  for (const row of offsets.shards) {
    if (!row.routed && !row.consumed) continue;
    // What was counted is certain up to its limit; beyond it what Redis says is the better hint.
    const lag = row.undelivered !== null && !row.undeliveredIsAtLeast ? row.undelivered : row.lag ?? row.undelivered;
    if (lag === null) sum.unknown += 1;
    else if (row.lag === null && row.undeliveredIsAtLeast) sum.atLeast = true;
    add("lag", lag);
    add("pending", row.pending);
    add("added", row.entriesAdded);
    const read = entriesRead(row);
    add("read", read);
    addedUnknown ||= row.exists && !Number.isInteger(row.entriesAdded);
    readUnknown ||= row.exists && read === null;
  }
  if (sum.unknown && sum.lag !== null) sum.atLeast = true;
  if (addedUnknown) sum.added = null;
  if (readUnknown) sum.read = null;
  return sum;
}

/** Redis does not count for a group that has not read, or whose cursor was set; what it says of the lag is the same number. */
function entriesRead(row) {
  if (Number.isInteger(row.entriesRead)) return row.entriesRead;
  if (Number.isInteger(row.entriesAdded) && Number.isInteger(row.lag)) return row.entriesAdded - row.lag;
  return row.cursor === "0-0" ? 0 : null;
}
