// Why a group is not stable, in the coordinator's own words; and who is to blame, in numbers.

import { h, badge, replace } from "./dom.js";
import { amount, countdown, duration, millis, ranges, tick } from "./format.js";
import { storeNow } from "./clock.js";
import { chip } from "./map.js";

const MOST = 12;
const WORDS = {
  BLOCKED: "nothing can be recorded",
  CORRECTION: "Redis lost writes",
  GRANTS_WAIT: "former members' leases",
  DRAINING: "gives back",
  HOLD: "on hold",
  HEARTBEAT: "next heartbeat",
  NOT_CONFIRMED: "not confirmed",
  NO_MEMBER: "no member",
  SILENT: "silent",
  FENCED_AGAIN: "fenced again and again",
  ZOMBIE: "fenced, and still reads",
  DUPLICATE_ID: "one id, several processes",
  KEEPS_JOINING: "joins with every heartbeat",
  NEVER_DRAINS: "never gives back",
};
const KINDS = { DRAINING: "busy", HOLD: "busy", CORRECTION: "busy", FENCED_AGAIN: "bad", ZOMBIE: "bad", DUPLICATE_ID: "bad", KEEPS_JOINING: "bad", NEVER_DRAINS: "bad" };

const SOONER = "end its process with SIGKILL; SIGTERM lets it finish first.";

/** Whether less than a third of its time is left to a member that drains; before there is nothing to do about it. */
function isLate(member) {
  return Boolean(member) && member.fencedAt !== null && member.fencedAt - storeNow() < member.timeout / 3;
}

export class Reasons {
  constructor(tags, { mayWrite }) {
    this.tags = tags;
    this.sooner = `To have that sooner, ${SOONER}${mayWrite ? " Evicting it helps only if it stops reading when it is fenced." : ""}`;
    this.list = h("ul", { class: "reasons" });
    this.element = h("div", {}, this.list);
  }

  /** `stalled`: sentences about a change of the shard count that gets no further. */
  update(assignments, model, healthy, stalled = []) {
    const reasons = assignments.reasons || [];
    const violations = assignments.invariantViolations || [];
    const members = new Map(model.members.map((member) => [member.id, member]));
    const facts = JSON.stringify([reasons, violations, assignments.state, healthy, stalled, [...members.values()].map((member) => [member.id, member.draining, member.inFlight, isLate(member)])]);
    if (facts === this.facts) return;
    this.facts = facts;
    const rows = reasons.slice(0, MOST).map((row) => this.row(row, members));
    if (reasons.length > MOST) rows.push(h("li", { class: "quiet" }, `and ${reasons.length - MOST} more`));
    for (const violation of violations) rows.unshift(h("li", { class: "alarm" }, badge("invariant", "bad"), h("span", {}, `${violation.invariant}: ${violation.detail}. This is a bug: please report it with the record.`)));
    for (const text of stalled) rows.push(h("li", { "data-reason": "STALLED" }, h("div", { class: "reason-head" }, badge("drain stands still", "bad")), h("p", { class: "message" }, text)));
    if (!rows.length) {
      const words = assignments.state === "STABLE" ? "Stable: every member reads exactly its target." : assignments.state === "EMPTY" ? "Empty: nobody has joined." : "Nothing is waited for.";
      rows.push(h("li", { class: "calm" }, words));
    }
    replace(this.list, rows);
  }

  row(row, members) {
    const member = row.memberId ? members.get(row.memberId) : null;
    const numbers = [];
    if (row.reason === "DRAINING" && member) {
      const since = member.drainsSince;
      numbers.push(
        shardsOf(row),
        fact("in flight", amount(row.inFlight ?? null, { why: "the member has not reported that it gives them back" })),
        fact("for", since === null ? "unknown" : h("span", { "data-since": since }, duration(storeNow() - since))),
        row.silentSince ? silence(row) : fact("fenced in", countdown(member.fencedAt, "any moment")),
        fact("free in at most", countdown(millis(row.until), "any moment")));
    } else {
      if (row.shardIndexes?.length) numbers.push(shardsOf(row));
      if (row.silentSince) numbers.push(silence(row));
      else if (row.since) numbers.push(fact("for", h("span", { "data-since": millis(row.since) }, duration(storeNow() - millis(row.since)))));
      if (row.until) numbers.push(fact("at most", countdown(millis(row.until), "any moment")));
    }
    return h("li", { "data-reason": row.reason },
      h("div", { class: "reason-head" }, badge(WORDS[row.reason] || row.reason, KINDS[row.reason] || ""), row.memberId ? [chip(this.tags, row.memberId), h("span", { class: "name" }, row.memberId)] : null),
      numbers.length ? h("dl", { class: "facts" }, numbers) : null,
      h("p", { class: "message" }, row.message),
      row.reason === "DRAINING" && !row.silentSince && isLate(member) ? h("p", { class: "message" }, this.sooner) : null);
  }

  tick() {
    tick(this.element);
  }
}

function silence({ silentSince }) {
  const since = millis(silentSince);
  return fact("no heartbeat for", h("span", { "data-since": since }, duration(storeNow() - since)));
}

function fact(name, value) {
  return h("div", {}, h("dt", {}, name), h("dd", {}, value));
}

function shardsOf({ shardIndexes }) {
  return fact(shardIndexes.length === 1 ? "shard" : "shards", ranges(shardIndexes));
}
