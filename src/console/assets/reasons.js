// Renders the coordinator's reasons why a group is not stable.

import { h, badge, button, fact, replace } from "./dom.js";
import { amount, countdown, elapsed, millis, ranges, tick } from "./format.js";
import { chip } from "./map.js";
import { needsRepair } from "./lag.js";
import { PROBLEMS, REASONS } from "./model.js";

const MAX_REASONS = 12;
const KINDS = {
  DRAINING: "busy",
  HOLD: "busy",
  CORRECTION: "busy",
  FENCED_AGAIN: "bad",
  ZOMBIE: "bad",
  DUPLICATE_ID: "bad",
  KEEPS_JOINING: "bad",
  NEVER_DRAINS: "bad",
};

/** The text for a group that is waiting for nothing, by group state. */
const WITHOUT_REASONS = {
  STABLE: "Stable: every member owns its target assignment.",
  EMPTY: "Empty: no members have joined.",
};

export class Reasons {
  /** `onRepair` is null for users who may not repair shards. */
  constructor(tags, { onRepair }) {
    this.tags = tags;
    this.onRepair = onRepair;
    this.list = h("ul", { class: "reasons" });
    this.element = h("div", {}, this.list);
  }

  /** `stalled` lists additional messages about stalled resizes, and `problems` those of message flow. */
  update(assignments, model, stalled, problems) {
    const { reasons, invariantViolations: violations } = assignments;
    const members = new Map(model.members.map((member) => [member.id, member]));
    const renderKey = JSON.stringify([reasons, violations, assignments.state, stalled, problems]);
    if (renderKey === this.renderKey) return;
    this.renderKey = renderKey;
    const rows = reasons.slice(0, MAX_REASONS).map((row) => this.row(row, members));
    if (reasons.length > MAX_REASONS)
      rows.push(h("li", { class: "muted" }, `and ${reasons.length - MAX_REASONS} more`));
    rows.unshift(...problems.slice(0, MAX_REASONS).map((problem) => this.problem(problem)));
    for (const violation of violations)
      rows.unshift(
        h(
          "li",
          { class: "alarm" },
          badge("invariant", "bad"),
          h(
            "span",
            {},
            `${violation.invariant}: ${violation.detail}. This is a bug: please report it with the group metadata.`,
          ),
        ),
      );
    for (const text of stalled)
      rows.push(
        h(
          "li",
          { "data-reason": "STALLED" },
          h("div", { class: "reason-head" }, badge("drain stalled", "bad")),
          h("p", { class: "message" }, text),
        ),
      );
    if (!rows.length) {
      const label = WITHOUT_REASONS[assignments.state] ?? "Nothing is pending.";
      rows.push(h("li", { class: "stable" }, label));
    }
    replace(this.list, rows);
  }

  problem(problem) {
    const { kind, memberId, message, hint } = problem;
    return h(
      "li",
      { class: "alarm", "data-problem": kind },
      h(
        "div",
        { class: "reason-head" },
        badge(PROBLEMS[kind] ?? kind, "bad"),
        memberId ? [chip(this.tags, memberId), h("span", { class: "name" }, memberId)] : null,
      ),
      h("p", { class: "message" }, message),
      h("p", { class: "message" }, `Hint: ${hint}.`),
      this.onRepair && needsRepair(problem)
        ? button("Repair shards", this.onRepair, { "data-key": `repair-${kind}-${memberId}` })
        : null,
    );
  }

  row(row, members) {
    const member = row.memberId ? members.get(row.memberId) : null;
    const stats = [];
    if (row.reason === "DRAINING" && member) {
      const since = member.drainingSince;
      stats.push(
        shardsOf(row),
        fact("in flight", amount(row.inFlight ?? null, { reason: "not reported by the member" })),
        fact("for", since === null ? "unknown" : elapsed(since)),
        row.silentSince ? silence(row) : fact("fenced in", countdown(member.fencedAt, "any moment")),
        fact("free in at most", countdown(millis(row.until), "any moment")),
      );
    } else {
      if (row.shardIndexes?.length) stats.push(shardsOf(row));
      if (row.silentSince) stats.push(silence(row));
      else if (row.since) stats.push(fact("for", elapsed(millis(row.since))));
      if (row.until)
        stats.push(
          fact(
            row.reason === "PAUSED" ? "resumes in" : "at most",
            countdown(millis(row.until), "any moment"),
          ),
        );
    }
    return h(
      "li",
      { "data-reason": row.reason },
      h(
        "div",
        { class: "reason-head" },
        badge(REASONS[row.reason] || row.reason, KINDS[row.reason] || ""),
        row.memberId ? [chip(this.tags, row.memberId), h("span", { class: "name" }, row.memberId)] : null,
      ),
      stats.length ? h("dl", { class: "facts" }, stats) : null,
      h("p", { class: "message" }, row.message),
      row.hint ? h("p", { class: "message" }, `Hint: ${row.hint}.`) : null,
    );
  }

  tick() {
    tick(this.element);
  }
}

function silence({ silentSince }) {
  return fact("no heartbeat for", elapsed(millis(silentSince)));
}

function shardsOf({ shardIndexes }) {
  return fact(shardIndexes.length === 1 ? "shard" : "shards", ranges(shardIndexes));
}
