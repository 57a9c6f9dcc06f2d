// Members with their leases, counted down; a page at a time, those that need a look first.

import { h, badge, button, replace, setAttribute, table } from "./dom.js";
import { amount, ago, count, countdown, duration, plural, ranges, tick, time } from "./format.js";
import { storeNow } from "./clock.js";
import { chip } from "./map.js";

const PAGE = 25;
const ENDINGS = {
  LEFT: "left",
  LEASE_EXPIRED: "lease expired",
  REBALANCE_TIMEOUT: "did not give shards back in time",
  NOT_SYNCHRONISED: "did not come back to Redis's metadata",
  OWNERSHIP_VIOLATION: "claimed shards that were not its own",
  EVICTED: "evicted",
};

/** Those that drain, then others that are live, then the rest. */
function weight(member) {
  return member.draining.length ? 0 : member.live ? 1 : 2;
}

export class Members {
  constructor(tags, { mayWrite, onEvict }) {
    Object.assign(this, { tags, mayWrite, onEvict, page: 0, filter: "", rows: new Map() });
    this.search = h("input", { type: "search", id: "member-filter", placeholder: "Filter by id", "aria-label": "Filter members by id", on: { input: () => { this.filter = this.search.value; this.page = 0; this.show(); } } });
    this.body = h("div");
    this.pager = h("div", { class: "pager" });
    this.element = h("div", {}, this.body, this.pager);
  }

  update(model, { lease, reasons = [] }) {
    this.claims = new Map(reasons.filter((row) => row.reason === "ZOMBIE" || row.reason === "FENCED_AGAIN").map((row) => [row.memberId, row.shardIndexes]));
    this.model = model;
    this.lease = lease;
    this.show();
  }

  show() {
    const wanted = this.filter.toLowerCase();
    const found = this.model.members
      .filter((member) => !wanted || member.id.toLowerCase().includes(wanted) || (member.name || "").toLowerCase().includes(wanted))
      .sort((a, b) => weight(a) - weight(b) || (a.id < b.id ? -1 : 1));
    const pages = Math.max(1, Math.ceil(found.length / PAGE));
    this.page = Math.min(this.page, pages - 1);
    const shown = found.slice(this.page * PAGE, (this.page + 1) * PAGE);
    this.search.hidden = this.model.members.length <= 8 && !this.filter;
    const facts = JSON.stringify([this.page, pages, found.length, shown, this.model.members.length, [...this.claims]]);
    if (facts === this.facts) return;
    this.facts = facts;
    const columns = ["Member", "State", "Lease", "Reads", "Gives back", "Epoch", "Heard"];
    if (this.mayWrite) columns.push({ name: "Actions", class: "actions" });
    const rows = shown.map((member) => ({ key: member.id, class: member.live ? "" : "over", cells: this.cells(member) }));
    replace(this.body, shown.length ? table("Members", columns, rows, { class: "cards members" }) : h("p", { class: "nothing" }, this.filter ? "No member has that in its id." : "Nobody has joined. A consumer joins with its first heartbeat."));
    replace(this.pager, pages > 1 ? [
      button("Previous", () => { this.page -= 1; this.show(); }, { disabled: this.page === 0, "data-key": "members-previous" }),
      h("span", {}, `${count(this.page * PAGE + 1)}–${count(this.page * PAGE + shown.length)} of ${count(found.length)}`),
      button("Next", () => { this.page += 1; this.show(); }, { disabled: this.page === pages - 1, "data-key": "members-next" }),
    ] : null);
    this.tick();
  }

  cells(member) {
    const cells = [
      h("span", { class: "member" }, chip(this.tags, member.id), h("span", { class: "name" }, member.id), member.name && member.name !== member.id ? h("small", {}, member.name) : null),
      [badge(member.state, member.live ? (member.draining.length ? "busy" : "good") : "off"), member.termination ? h("small", {}, ENDINGS[member.termination] || member.termination) : null],
      member.live ? this.bar(member) : h("small", {}, "ended ", member.endedAt === null ? "" : ago(member.endedAt)),
      !member.live && this.claims.has(member.id) ? h("span", { class: "alarm-text" }, `still reports ${ranges(this.claims.get(member.id), 4)}`) : [h("span", { class: "number", title: member.reads.join(", ") }, plural(member.reads.length, "shard")), member.live && member.target.length !== member.reads.length ? h("small", { title: "shards of its target" }, ` should read ${count(member.target.length)}`) : null, member.reads.length ? h("small", { class: "ranges" }, ranges(member.reads, 4)) : null,
        member.unread.length ? h("small", { class: "alarm-text" }, `granted ${ranges(member.unread, 4)}, not reading yet`, member.unreadSince === null ? "" : [", for ", h("span", { "data-since": member.unreadSince }, duration(storeNow() - member.unreadSince))]) : null],
      member.draining.length ? h("span", { class: "alarm-text" },
        plural(member.draining.length, "shard"), h("small", {}, ranges(member.draining, 4)),
        h("small", {}, amount(member.inFlight, { why: "the member has not reported that it gives them back" }), " in flight"),
        member.isBlocked ? null : h("small", {}, member.silentSince === null ? ["fenced in ", countdown(member.fencedAt, "any moment")] : ["no heartbeats: gone in ", countdown(member.freeAt, "any moment")])) : h("span", { class: "quiet" }, "nothing"),
      [h("span", { class: "number", title: `epoch ${member.epoch}, confirmed ${member.confirmedEpoch}; version ${member.version}` }, String(member.epoch)), member.confirmedEpoch !== member.epoch && member.live ? h("small", {}, `confirmed ${member.confirmedEpoch}`) : null],
      member.isBlocked ? time(member.heardAt) : ago(member.heardAt),
    ];
    if (this.mayWrite) cells.push(member.live ? button("Evict", () => this.onEvict(member), { class: "small", "data-key": `evict-${member.id}`, "aria-label": `Evict ${member.id}` }) : "");
    return cells;
  }

  bar(member) {
    if (member.isBlocked) return h("small", {}, "as recorded last");
    const bar = h("span", { class: "bar", "data-ends": member.leaseEndsAt, "data-length": member.leaseEndsAt - member.heardAt }, h("span", { class: "filled" }));
    return h("span", { class: "lease", title: `the lease ends at ${new Date(member.leaseEndsAt).toISOString()}` }, bar, countdown(member.leaseEndsAt, "over"));
  }

  tick() {
    const now = storeNow();
    for (const bar of this.element.querySelectorAll(".bar")) {
      const share = Math.max(0, Math.min(1, (Number(bar.dataset.ends) - now) / Math.max(1, Number(bar.dataset.length))));
      bar.firstChild.style.setProperty("--share", share.toFixed(3));
      setAttribute(bar, "data-low", share < 0.25 ? "" : null);
    }
    tick(this.element);
  }
}

/** The group's leases at a glance, for groups of many members. */
export function leaseSummary(model) {
  const live = model.members.filter((member) => member.live);
  if (!live.length) return "nobody is live";
  if (model.isBlocked) return `${plural(live.length, "live member")}, as recorded last`;
  return [`${plural(live.length, "live member")}, the first lease ends: `, countdown(Math.min(...live.map((member) => member.leaseEndsAt)), "now")];
}

