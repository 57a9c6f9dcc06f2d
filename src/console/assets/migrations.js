// Changes of the shard count: how far they are, and what each removed shard still waits for.

import { h, badge, button, replace, table } from "./dom.js";
import { get, monitored, path } from "./api.js";
import { ago, amount, count, countdown, millis, plural, ranges, shards, time, timeText } from "./format.js";
import { chip } from "./map.js";

const MOST_ROWS = 50;
const PATH = ["PREPARING", "ACTIVE", "DRAINING", "DEPRECATED"];
const WAYS = {
  UNDELIVERED: "records that were not delivered",
  PENDING: "records that were not acknowledged",
  GROUP_MISSING: "its Redis consumer group is gone; it is created again",
  WRONG_TYPE: "something else is under the key: move it away",
  PENDING_UNDECIDED: "very many pending entries without a record",
};

export class Migrations {
  constructor(group, tags, { mayWrite, onRollback }) {
    Object.assign(this, { group, tags, mayWrite, onRollback, stalled: [] });
    this.element = h("div", { class: "migrations" }, h("p", { class: "nothing" }, "Not read yet."));
  }

  async refresh(options) {
    const found = await get(monitored(this.group, "migrations"), options);
    const unread = await this.unreadElsewhere(found, options);
    const running = found.migrations.find((row) => row.reshardingId === found.activeReshardingId);
    this.stalled = this.stalledOf(running?.drain ?? []);
    const facts = JSON.stringify([found, [...unread]]);
    if (facts === this.facts) return;
    this.facts = facts;
    this.unread = unread;
    const rows = [...found.migrations].reverse();
    replace(this.element, rows.length ? rows.slice(0, 10).map((row) => this.row(row, row.reshardingId === found.activeReshardingId)) : h("p", { class: "nothing" }, "The shard count has not been changed."));
  }

  /** Shards that nobody reads for another group of the stream that the running migration waits for: only that group's record tells. */
  async unreadElsewhere({ migrations, activeReshardingId: id }, options) {
    const running = (found) => found.migrations.find((row) => row.reshardingId === id)?.drain ?? [];
    const waits = id ? running({ migrations }).flatMap((row) => row.waitsFor) : [];
    const others = new Set(waits.filter((wait) => wait.coordinated && wait.consumerGroup !== this.group.name).map((wait) => wait.consumerGroup));
    const unread = await Promise.all([...others].map(async (name) => {
      try {
        const rows = running(await get(monitored({ ...this.group, name }, "migrations"), options));
        return rows.filter((row) => row.owner === null && !row.nextOwner).map((row) => `${row.shardIndex} ${name}`);
      } catch (error) {
        if (options?.signal?.aborted) throw error;
        return []; // It may have been deleted.
      }
    }));
    return new Set(unread.flat());
  }

  row(row, isActive) {
    const back = row.state === "ROLLING_BACK" || row.state === "ROLLED_BACK";
    const at = PATH.indexOf(row.state);
    const steps = back ? ["ROLLING_BACK", "ROLLED_BACK"] : PATH;
    const reached = back ? steps.indexOf(row.state) : at;
    return h("article", { class: `migration ${isActive ? "active" : "over"}`, "data-migration": row.reshardingId },
      h("div", { class: "migration-head" },
        h("strong", {}, `${count(row.fromShardCount)} → ${plural(row.toShardCount, "shard")}`),
        badge(row.state, isActive ? "busy" : "off"), h("small", { class: "name" }, row.reshardingId),
        isActive && !back && row.canBeRolledBack !== false && this.mayWrite ? button("Roll back", () => this.onRollback(row), { "data-key": `rollback-${row.reshardingId}` }) : null),
      h("ol", { class: "steps" }, steps.map((step, number) => h("li", { class: number < reached ? "done" : number === reached ? "now" : "", "aria-current": number === reached ? "step" : null }, step.toLowerCase().replaceAll("_", " ")))),
      h("p", {}, "asked for by ", h("span", { class: "name" }, row.requestedBy), ": ", row.reason, " · ", time(row.createdAt)),
      row.rollback ? h("p", {}, "taken back by ", h("span", { class: "name" }, row.rollback.requestedBy), ": ", row.rollback.reason, " · ", time(row.rollback.requestedAt)) : null,
      row.waitsFor ? h("p", { class: "message" }, row.waitsFor) : null,
      row.deprecatedAfter && isActive ? h("p", {}, "can be taken back for at least ", countdown(millis(row.deprecatedAfter), "no more")) : null,
      row.retiredShards.length ? h("p", {}, `proven empty: ${ranges(row.retiredShards.map((one) => one.shardIndex))}; `, row.retire === "DELETE" ? "their keys are deleted" : "their keys stay") : null,
      row.drain.length ? this.drain(row) : null);
  }

  /** Who holds a shard; and who is next, while it is on its way. */
  holder(row, isRetired) {
    const member = (id) => [chip(this.tags, id), " ", h("span", { class: "name" }, id)];
    const next = row.nextOwner ? h("small", {}, "next: ", member(row.nextOwner)) : null;
    if (row.owner === null) return ["nobody", next ? [" yet", next] : null];
    return [member(row.owner), next || isRetired ? h("small", { class: "alarm-text" }, "has yet to give it back") : null, next];
  }

  /** Whether a member of this group has to read what is left there, and gets no further. */
  isStalled(row, wait) {
    return Boolean(wait.stillSince) && wait.consumerGroup === this.group.name && row.owner !== null && !row.nextOwner;
  }

  stuck({ owner }) {
    return `look at the consumer ${owner} first. It may have a long record in hand, which comes again if it is evicted in the middle of it. Only if it is stuck, end its process${this.mayWrite ? " and evict it" : ""}.`;
  }

  /** A sentence for each member that gets no further, whatever the number of its shards. */
  stalledOf(rows) {
    const found = new Map();
    for (const row of rows) {
      const wait = row.waitsFor.find((one) => this.isStalled(row, one));
      if (!wait) continue;
      const one = found.get(row.owner) ?? { row, numbers: [], since: 0 };
      one.numbers.push(row.shardIndex);
      one.since = Math.max(one.since, millis(wait.stillSince));
      found.set(row.owner, one);
    }
    return [...found.values()].map(({ row, numbers, since }) => `To go: ${shards(numbers)}. Nothing has moved there since ${timeText(since)}: ${this.stuck(row)}`);
  }

  /** Removed shards of which the same is to be said, as one row each: `numbers` are the shards, and what is counted is their sum. */
  alike(rows, retired) {
    const found = new Map();
    for (const row of rows) {
      const waits = row.waitsFor.map((wait) => [wait.consumerGroup, wait.reason, wait.stillSince, this.unread.has(`${row.shardIndex} ${wait.consumerGroup}`)]);
      const key = JSON.stringify([row.owner, row.nextOwner, row.since, row.empty, retired.has(row.shardIndex), waits]);
      const one = found.get(key);
      if (!one) {
        found.set(key, { ...row, numbers: [row.shardIndex], waitsFor: row.waitsFor.map((wait) => ({ ...wait })) });
        continue;
      }
      one.numbers.push(row.shardIndex);
      one.waitsFor.forEach((sum, at) => {
        const wait = row.waitsFor[at];
        for (const name of ["undelivered", "pending", "pendingWithoutRecord"]) sum[name] += wait[name];
        for (const name of ["undeliveredIsAtLeast", "pendingIsAtMost"]) sum[name] ||= wait[name];
      });
    }
    return [...found.values()];
  }

  /** What a consumer group that nobody reads for needs. */
  remedy(row, wait) {
    if (wait.reason === "GROUP_MISSING" || wait.reason === "WRONG_TYPE") return null;
    const removal = `remove it: XGROUP DESTROY ${row.streamKey} ${wait.consumerGroup}${row.numbers.length > 1 ? ", and so for each of these shards" : ""}`;
    if (!wait.coordinated) return h("small", {}, `If it has readers of its own, they have to go on. If it has none, ${removal}`);
    if (this.isStalled(row, wait)) return h("small", { class: "alarm-text" }, "Nothing has moved there since ", time(wait.stillSince), `: ${this.stuck(row)}`);
    const isOwn = wait.consumerGroup === this.group.name;
    const isUnread = isOwn ? row.owner === null && !row.nextOwner : this.unread.has(`${row.shardIndex} ${wait.consumerGroup}`);
    return isUnread ? h("small", { class: "alarm-text" }, "Nobody reads for it: start a consumer, or delete the group ", h("a", { href: `#/group/${path(this.group.stream, wait.consumerGroup)}` }, wait.consumerGroup), ` if nobody needs it, and then ${removal}`) : null;
  }

  drain({ drain, retiredShards }) {
    const retired = new Set(retiredShards.map((one) => one.shardIndex));
    const rows = this.alike(drain, retired);
    const shown = rows.slice(0, MOST_ROWS).map((row) => [
      h("span", { title: row.streamKey }, ranges(row.numbers)),
      this.holder(row, retired.has(row.shardIndex)),
      row.since ? ago(row.since) : h("span", { class: "quiet" }, "not yet: producers may still write into it"),
      row.empty ? badge(row.owner !== null && retired.has(row.shardIndex) ? "empty" : "nothing in the way", "good") : row.waitsFor.length ? h("ul", { class: "plain" }, row.waitsFor.map((wait) => h("li", {},
        h("span", { class: "name" }, wait.consumerGroup), wait.coordinated ? "" : " (not coordinated)", ": ", WAYS[wait.reason] || wait.reason, " · ",
        amount(wait.undelivered, { atLeast: wait.undeliveredIsAtLeast }), " undelivered, ",
        wait.pendingIsAtMost ? "≤ " : "", amount(wait.pending), " pending",
        wait.pendingWithoutRecord ? [", ", amount(wait.pendingWithoutRecord), " without a record"] : null, this.remedy(row, wait)))) : "not looked at yet",
    ]);
    return [table("Removed shards and what they wait for", ["Shard", "Held by", "Drains since", "In the way"], shown, { class: "cards" }), rows.length > MOST_ROWS ? h("p", { class: "quiet" }, `and ${count(rows.length - MOST_ROWS)} more`) : null];
  }
}
