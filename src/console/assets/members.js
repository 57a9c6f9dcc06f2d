// The paginated member table with lease countdowns.

import { h, badge, button, placeholder, setAttribute, table } from "./dom.js";
import { storeNow } from "./clock.js";
import { amount, count, indexesOf, plural, ranges } from "./format.js";
import { chip } from "./map.js";
import { CAUSES } from "./model.js";
import { Paging } from "./paging.js";
import { ago, countdown, elapsed, time } from "./times.js";
import { update } from "./update.js";

/** @import { GroupModel, Member, MemberTags } from "./model.js" */

const COLUMNS = ["Member", "State", "Lease", "Assigned", "Revoking", "Epoch", "Last heartbeat"];
/** The number of shard ranges that fit in a cell. */
const MAX_RANGES = 4;

/**
 * Draining members come first, terminated members last.
 * @param {Member} member
 */
function sortRank(member) {
  if (member.draining.length) return 0;
  return member.live ? 1 : 2;
}

export class Members {
  /** @type {Member[]} */
  #members = [];
  /**
   * The shards that terminated members still report.
   * @type {Map<Maybe<string>, number[]>}
   */
  reportedShards = new Map();
  #paging = new Paging("member", () => this.#show());
  search = h("input", {
    type: "search",
    id: "member-filter",
    placeholder: "Filter by id",
    "aria-label": "Filter members by id",
    on: { input: () => this.#paging.turnTo(0) },
  });
  element = h("div");

  /**
   * @param {MemberTags} tags
   * @param {((memberId: string) => void) | null} onEvict Null for users who may not write.
   */
  constructor(tags, onEvict) {
    this.tags = tags;
    this.onEvict = onEvict;
  }

  /**
   * @param {GroupModel} model
   * @param {Api.Problem[]} problems
   */
  update(model, problems) {
    const misbehaving = problems.filter((row) => row.kind === "MEMBER_MISBEHAVING");
    this.reportedShards = new Map(misbehaving.map((row) => [row.memberId, indexesOf(row.shards)]));
    this.#members = model.members;
    this.#show();
  }

  #show() {
    const query = this.search.value.toLowerCase();
    const matches = this.#members
      .filter(({ id, name }) => id.toLowerCase().includes(query) || name?.toLowerCase().includes(query))
      .sort((one, other) => sortRank(one) - sortRank(other) || (one.id < other.id ? -1 : 1));
    this.search.hidden = this.#members.length <= 8 && !query;
    const { items, page, controls } = this.#paging.slice(matches);
    const columns = this.onEvict ? [...COLUMNS, { name: "Actions", class: "actions" }] : COLUMNS;
    const rows = items.map((member) => ({
      key: member.id,
      class: member.live ? "" : "over",
      cells: this.cells(member),
    }));
    const none = query
      ? "No members match the filter."
      : "No members. A consumer joins with its first heartbeat.";
    update(
      this.element,
      rows.length
        ? table("Members", columns, rows, { class: "cards members", "data-key": `${page} ${query}` })
        : placeholder(none),
      controls,
    );
    this.tick();
  }

  /** @param {Member} member */
  cells(member) {
    return [
      this.nameCell(member),
      stateCell(member),
      member.live
        ? this.leaseBar(member)
        : h("small", {}, "ended ", member.endedAt === null ? "" : ago(member.endedAt)),
      this.assignedCell(member),
      revokingCell(member),
      epochCell(member),
      member.isBlocked ? time(member.lastHeartbeatAt) : ago(member.lastHeartbeatAt),
      member.live && this.evictButton(member),
    ];
  }

  /** @param {Member} member */
  nameCell(member) {
    const hasOwnName = member.name && member.name !== member.id;
    return h(
      "span",
      { class: "member" },
      chip(this.tags, member.id),
      h("span", { class: "name" }, member.id),
      hasOwnName ? h("small", {}, member.name) : null,
    );
  }

  /** @param {Member} member */
  assignedCell(member) {
    const reported = this.reportedShards.get(member.id);
    if (!member.live && reported) {
      return h("span", { class: "alarm-text" }, `still reports ${ranges(reported, MAX_RANGES)}`);
    }
    const { reads, target, unconfirmed, unconfirmedSince } = member;
    const parts = [h("span", { class: "number", title: reads.join(", ") }, plural(reads.length, "shard"))];
    if (member.live && target.length !== reads.length) {
      parts.push(h("small", { title: "shards in the target assignment" }, ` target ${count(target.length)}`));
    }
    if (reads.length) parts.push(h("small", { class: "ranges" }, ranges(reads, MAX_RANGES)));
    if (unconfirmed.length) {
      const text = `granted ${ranges(unconfirmed, MAX_RANGES)}, not reading yet`;
      const age = unconfirmedSince === null ? "" : [", for ", elapsed(unconfirmedSince)];
      parts.push(h("small", { class: "alarm-text" }, text, age));
    }
    return parts;
  }

  /** @param {Member} member */
  evictButton(member) {
    return button("Evict", () => this.onEvict?.(member.id), {
      class: "small",
      "aria-label": `Evict ${member.id}`,
    });
  }

  /** @param {Member} member */
  leaseBar(member) {
    if (member.isBlocked) return h("small", {}, "as last persisted");
    const leaseBar = h(
      "span",
      {
        class: "bar",
        "data-ends": member.leaseEndsAt,
        "data-length": (member.leaseEndsAt ?? 0) - (member.lastHeartbeatAt ?? 0),
      },
      h("span", { class: "filled" }),
    );
    return h(
      "span",
      { class: "lease" },
      leaseBar,
      countdown(member.leaseEndsAt, "expired"),
      member.hasWill ? h("small", {}, "a crash is noticed at once") : null,
    );
  }

  tick() {
    const now = storeNow();
    for (const leaseBar of this.element.querySelectorAll("span")) {
      if (!leaseBar.dataset.ends) continue;
      const share = Math.max(
        0,
        Math.min(1, (Number(leaseBar.dataset.ends) - now) / Math.max(1, Number(leaseBar.dataset.length))),
      );
      leaseBar.style.setProperty("--share", share.toFixed(3));
      setAttribute(leaseBar, "data-low", share < 0.25 ? "" : null);
    }
  }
}

/** @param {Member} member */
function stateCell(member) {
  // The API reports a clean shutdown as EXPIRED, which reads as a crash.
  if (member.termination === "LEFT" && !member.live) return badge("LEFT", "off");
  let kind = "off";
  if (member.live) kind = member.draining.length ? "ongoing" : "good";
  const cause = member.termination && (CAUSES[member.termination] ?? member.termination);
  return [badge(member.state, kind), cause ? h("small", {}, cause) : null];
}

/** @param {Member} member */
function revokingCell(member) {
  if (!member.draining.length) return h("span", { class: "muted" }, "none");
  const deadline =
    member.silentSince === null
      ? ["fenced in ", countdown(member.fencedAt, "any moment")]
      : ["no heartbeats: expires in ", countdown(member.freeAt, "any moment")];
  return h(
    "span",
    { class: member.silentSince === null ? null : "alarm-text" },
    plural(member.draining.length, "shard"),
    h("small", {}, ranges(member.draining, MAX_RANGES)),
    h("small", {}, amount(member.inFlight, { reason: "not reported by the member" }), " in flight"),
    member.isBlocked ? null : h("small", {}, deadline),
  );
}

/** @param {Member} member */
function epochCell({ epoch, confirmedEpoch, version, live }) {
  const title = `epoch ${epoch}, confirmed ${confirmedEpoch}; version ${version}`;
  return [
    h("span", { class: "number", title }, String(epoch)),
    live && confirmedEpoch !== epoch ? h("small", {}, `confirmed ${confirmedEpoch}`) : null,
  ];
}

/**
 * Summarises the live members and the earliest lease expiry.
 * @param {GroupModel} model
 */
export function leaseSummary(model) {
  const live = model.members.filter((member) => member.live);
  if (!live.length) return "no live members";
  if (model.isBlocked) return `${plural(live.length, "live member")}, as last persisted`;
  return [
    `${plural(live.length, "live member")}, earliest lease expiry: `,
    countdown(Math.min(...live.map((member) => member.leaseEndsAt ?? Infinity)), "now"),
  ];
}
