// The progress of resizes and the backlog of each removed shard.

import { h, badge, button, replace, table } from "./dom.js";
import { get, monitoringPath, path } from "./api.js";
import { ago, amount, count, countdown, millis, ranges, shards, time, timeText } from "./format.js";
import { namedChip } from "./map.js";
import { migrationState, migrationTitle } from "./model.js";

const MAX_ROWS = 50;
const STEPS = ["PREPARING", "ACTIVE", "DRAINING", "DEPRECATED"];
const BLOCKERS = {
  UNDELIVERED: "undelivered messages",
  PENDING: "unacknowledged messages",
  GROUP_MISSING: "the Redis consumer group is missing and will be recreated",
  WRONG_TYPE: "the key is not a stream: move its data to another key",
  PENDING_UNDECIDED: "too many pending entries for deleted messages to check",
};

/** Describes one consumer group's backlog on a removed shard. */
function describeWait(wait) {
  const group = [h("span", { class: "name" }, wait.consumerGroup), wait.coordinated ? "" : " (unmanaged)"];
  const undelivered = [amount(wait.undelivered, { atLeast: wait.undeliveredIsAtLeast }), " undelivered"];
  const pending = [wait.pendingIsAtMost ? "≤ " : "", amount(wait.pending), " pending"];
  if (wait.pendingDeleted) pending.push(", ", amount(wait.pendingDeleted), " for deleted messages");
  return [group, ": ", BLOCKERS[wait.reason] || wait.reason, " · ", undelivered, ", ", pending];
}

export class Migrations {
  constructor(group, tags, { canWrite, onRollback, onRemoveGroup }) {
    Object.assign(this, { group, tags, canWrite, onRollback, onRemoveGroup, stalled: [] });
    this.element = h("div", { class: "migrations" }, h("p", { class: "placeholder" }, "Loading…"));
  }

  async refresh(options) {
    const found = await get(monitoringPath(this.group, "migrations"), options);
    const unowned = await this.unownedInOtherGroups(found, options);
    const running = found.migrations.find((row) => row.reshardingId === found.activeReshardingId);
    this.stalled = this.describeStalls(running?.drain ?? []);
    const renderKey = JSON.stringify([found, [...unowned]]);
    if (renderKey === this.renderKey) return;
    this.renderKey = renderKey;
    this.unowned = unowned;
    const rows = [...found.migrations].reverse();
    replace(
      this.element,
      rows.length
        ? rows.slice(0, 10).map((row) => this.row(row, row.reshardingId === found.activeReshardingId))
        : h("p", { class: "placeholder" }, "The stream has not been resized."),
    );
  }

  /**
   * Finds removed shards that have no owner in other groups, as "index group" strings.
   * Only a group's own migration status names its owners.
   */
  async unownedInOtherGroups({ migrations, activeReshardingId: id }, options) {
    const running = (found) => found.migrations.find((row) => row.reshardingId === id)?.drain ?? [];
    const waits = id ? running({ migrations }).flatMap((row) => row.waitsFor) : [];
    const others = new Set(
      waits
        .filter((wait) => wait.coordinated && wait.consumerGroup !== this.group.name)
        .map((wait) => wait.consumerGroup),
    );
    const unowned = await Promise.all(
      [...others].map(async (name) => {
        try {
          const rows = running(await get(monitoringPath({ ...this.group, name }, "migrations"), options));
          return rows
            .filter((row) => row.owner === null && !row.nextOwner)
            .map((row) => `${row.shardIndex} ${name}`);
        } catch (error) {
          if (options?.signal?.aborted) throw error;
          return []; // It may have been deleted.
        }
      }),
    );
    return new Set(unowned.flat());
  }

  row(row, isActive) {
    const isRollback = row.state === "ROLLING_BACK" || row.state === "ROLLED_BACK";
    const steps = isRollback ? ["ROLLING_BACK", "ROLLED_BACK"] : STEPS;
    const reached = steps.indexOf(row.state);
    return h(
      "article",
      { class: `migration ${isActive ? "active" : "over"}`, "data-migration": row.reshardingId },
      h(
        "div",
        { class: "migration-head" },
        h("strong", {}, migrationTitle(row)),
        badge(row.replacedBy ? "REPLACED" : migrationState(row.state), isActive ? "busy" : "off"),
        h("small", { class: "name" }, row.reshardingId),
        isActive && !isRollback && row.canBeRolledBack && this.canWrite
          ? button("Roll back", () => this.onRollback(row), { "data-key": `rollback-${row.reshardingId}` })
          : null,
      ),
      h(
        "ol",
        { class: "steps" },
        steps.map((step, number) =>
          h(
            "li",
            {
              class: number < reached ? "done" : number === reached ? "now" : "",
              "aria-current": number === reached ? "step" : null,
            },
            migrationState(step).toLowerCase().replaceAll("_", " "),
          ),
        ),
      ),
      h(
        "p",
        {},
        "requested by ",
        h("span", { class: "name" }, row.requestedBy),
        ": ",
        row.reason,
        " · ",
        time(row.createdAt),
      ),
      row.rollback
        ? h(
            "p",
            {},
            "rolled back by ",
            h("span", { class: "name" }, row.rollback.requestedBy),
            ": ",
            row.rollback.reason,
            " · ",
            time(row.rollback.requestedAt),
          )
        : null,
      row.waitsFor ? h("p", { class: "message" }, row.waitsFor) : null,
      row.deprecatedAfter && isActive
        ? h("p", {}, "can be rolled back for at least ", countdown(millis(row.deprecatedAfter), "0 s"))
        : null,
      row.retiredShards.length
        ? h(
            "p",
            {},
            `drained: ${ranges(row.retiredShards.map((item) => item.shardIndex))}; `,
            row.retire === "DELETE"
              ? "their keys are deleted, after the replay window if retention is on"
              : "their keys are kept",
          )
        : null,
      row.drain.length ? this.drain(row) : null,
    );
  }

  /** Renders a shard's owner and, during a handoff, its next owner. */
  holder(row, isRetired) {
    const next = row.nextOwner ? h("small", {}, "next: ", namedChip(this.tags, row.nextOwner)) : null;
    if (row.owner === null) return ["none", next ? [" yet", next] : null];
    return [
      namedChip(this.tags, row.owner),
      next || isRetired ? h("small", { class: "alarm-text" }, "has not released it") : null,
      next,
    ];
  }

  /** Returns whether this group's owner of the shard is making no progress. */
  isStalled(row, wait) {
    return (
      Boolean(wait.stalledSince) &&
      wait.consumerGroup === this.group.name &&
      row.owner !== null &&
      !row.nextOwner
    );
  }

  stallHint({ owner }) {
    return `check consumer ${owner} first, because evicting it during a slow message causes redelivery. If it is stuck, stop its process${this.canWrite ? " and evict it" : ""}.`;
  }

  /** Returns one message per stalled member. */
  describeStalls(rows) {
    const found = new Map();
    for (const row of rows) {
      const wait = row.waitsFor.find((item) => this.isStalled(row, item));
      if (!wait) continue;
      const item = found.get(row.owner) ?? { row, numbers: [], since: 0 };
      item.numbers.push(row.shardIndex);
      item.since = Math.max(item.since, millis(wait.stalledSince));
      found.set(row.owner, item);
    }
    return [...found.values()].map(
      ({ row, numbers, since }) =>
        `No progress on ${shards(numbers)} since ${timeText(since)}: ${this.stallHint(row)}`,
    );
  }

  /** Merges rows that differ only in shard and counts. `numbers` lists the merged shards. */
  mergeSimilar(rows, retired) {
    const found = new Map();
    for (const row of rows) {
      const waits = row.waitsFor.map((wait) => [
        wait.consumerGroup,
        wait.reason,
        wait.stalledSince,
        wait.paused,
        this.unowned.has(`${row.shardIndex} ${wait.consumerGroup}`),
      ]);
      const key = JSON.stringify([
        row.owner,
        row.nextOwner,
        row.since,
        row.empty,
        retired.has(row.shardIndex),
        waits,
      ]);
      const item = found.get(key);
      if (!item) {
        found.set(key, {
          ...row,
          numbers: [row.shardIndex],
          waitsFor: row.waitsFor.map((wait) => ({ ...wait })),
        });
        continue;
      }
      item.numbers.push(row.shardIndex);
      item.waitsFor.forEach((sum, at) => {
        const wait = row.waitsFor[at];
        for (const name of ["undelivered", "pending", "pendingDeleted"]) sum[name] += wait[name];
        for (const name of ["undeliveredIsAtLeast", "pendingIsAtMost"]) sum[name] ||= wait[name];
      });
    }
    return [...found.values()];
  }

  /** Renders advice for a backlog that may need operator action. */
  hint(row, wait) {
    if (wait.reason === "GROUP_MISSING" || wait.reason === "WRONG_TYPE") return null;
    if (!wait.coordinated) {
      const remove = button("Remove from Redis", () => this.onRemoveGroup(wait.consumerGroup), {
        class: "small",
        "data-key": `remove-${row.shardIndex}-${wait.consumerGroup}`,
      });
      return h(
        "small",
        {},
        "Let its consumers finish, or remove it if it has none. ",
        this.canWrite ? remove : null,
      );
    }
    if (wait.paused) return h("small", {}, "Paused in this group: the drain continues after a resume.");
    if (this.isStalled(row, wait))
      return h(
        "small",
        { class: "alarm-text" },
        "No progress since ",
        time(wait.stalledSince),
        `: ${this.stallHint(row)}`,
      );
    const isOwn = wait.consumerGroup === this.group.name;
    const isUnowned = isOwn
      ? row.owner === null && !row.nextOwner
      : this.unowned.has(`${row.shardIndex} ${wait.consumerGroup}`);
    return isUnowned
      ? h(
          "small",
          { class: "alarm-text" },
          "No consumers: start one, or delete the group ",
          h("a", { href: `#/group/${path(this.group.stream, wait.consumerGroup)}` }, wait.consumerGroup),
          " and remove it from Redis",
        )
      : null;
  }

  /** Renders the table of removed shards that are still being drained. */
  drain({ drain, retiredShards }) {
    const retired = new Set(retiredShards.map((shard) => shard.shardIndex));
    const rows = this.mergeSimilar(drain, retired);
    const shown = rows
      .slice(0, MAX_ROWS)
      .map((row) => [
        h("span", { title: row.streamKey }, ranges(row.numbers)),
        this.holder(row, retired.has(row.shardIndex)),
        row.since
          ? ago(row.since)
          : h("span", { class: "muted" }, "not yet: producers may still write to it"),
        this.backlog(row, retired.has(row.shardIndex)),
      ]);
    return [
      table("Backlog of removed shards", ["Shard", "Owner", "Draining since", "Backlog"], shown, {
        class: "cards",
      }),
      rows.length > MAX_ROWS ? h("p", { class: "muted" }, `and ${count(rows.length - MAX_ROWS)} more`) : null,
    ];
  }

  backlog(row, isRetired) {
    if (row.empty) return badge(row.owner !== null && isRetired ? "empty" : "no backlog", "good");
    if (!row.waitsFor.length) return "not checked yet";
    const items = row.waitsFor.map((wait) => h("li", {}, describeWait(wait), this.hint(row, wait)));
    return h("ul", { class: "plain" }, items);
  }
}
