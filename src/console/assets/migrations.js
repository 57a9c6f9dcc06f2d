// The progress of resizes and the backlog of each removed shard.

import { h, badge, button, replace, table } from "./dom.js";
import { get, getAll, monitoringPath } from "./api.js";
import { ago, amount, count, countdown, millis, ranges, time } from "./format.js";
import { namedChip } from "./map.js";
import { migrationState, migrationTitle } from "./model.js";
import { problemLine } from "./problems.js";
import { groupUrl } from "./urls.js";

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
    Object.assign(this, { group, tags, canWrite, onRollback, onRemoveGroup });
    this.element = h("div", { class: "migrations" }, h("p", { class: "placeholder" }, "Loading…"));
  }

  async refresh(options) {
    const found = await get(monitoringPath(this.group, "migrations"), options);
    const running = found.migrations.find((row) => row.reshardingId === found.activeReshardingId);
    const awaited = running ? await this.readAwaitedGroups(running, options) : [];
    const renderKey = JSON.stringify([found, awaited]);
    if (renderKey === this.renderKey) return;
    this.renderKey = renderKey;
    this.awaited = awaited;
    const rows = [...found.migrations].reverse();
    replace(
      this.element,
      rows.length
        ? rows.slice(0, 10).map((row) => this.row(row, row.reshardingId === found.activeReshardingId))
        : h("p", { class: "placeholder" }, "The stream has not been resized."),
    );
  }

  /** Links to another group of the stream, whose page has the details of its problems. */
  groupLink(name) {
    return h("a", { class: "name", href: groupUrl({ stream: this.group.stream, name }) }, name);
  }

  /** Returns the problems of the other groups whose backlog the migration is waiting for. */
  async readAwaitedGroups({ drain }, options) {
    const names = new Set(drain.flatMap((row) => row.waitsFor).map((wait) => wait.consumerGroup));
    names.delete(this.group.name);
    if (!names.size) return [];
    const { groups } = await getAll("monitoring/groups", options, { stream: this.group.stream });
    return groups
      .filter((group) => names.has(group.consumerGroup))
      .map(({ consumerGroup, problems = [] }) => ({
        consumerGroup,
        problems: problems.filter(({ kind }) => kind !== "RESIZING"),
      }));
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
        row.reason ? [": ", row.reason] : null,
        " · ",
        time(row.createdAt),
      ),
      row.rollback
        ? h(
            "p",
            {},
            "rolled back by ",
            h("span", { class: "name" }, row.rollback.requestedBy),
            row.rollback.reason ? [": ", row.rollback.reason] : null,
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
      isActive
        ? this.awaited.map(({ consumerGroup, problems }) =>
            problems.map((problem) => problemLine(problem, [this.groupLink(consumerGroup), ": "])),
          )
        : null,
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

  /** Merges rows that differ only in shard and counts. `numbers` lists the merged shards. */
  mergeSimilar(rows, retired) {
    const found = new Map();
    for (const row of rows) {
      const waits = row.waitsFor.map((wait) => [wait.consumerGroup, wait.reason]);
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

  /** Offers to remove a consumer group that no coordinator manages, and that has no page of its own. */
  removeButton(row, wait) {
    if (wait.coordinated || !this.canWrite || wait.reason === "WRONG_TYPE") return null;
    return button("Remove from Redis", () => this.onRemoveGroup(wait.consumerGroup), {
      class: "small",
      "data-key": `remove-${row.shardIndex}-${wait.consumerGroup}`,
    });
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
    const items = row.waitsFor.map((wait) =>
      h("li", {}, describeWait(wait), " ", this.removeButton(row, wait)),
    );
    return h("ul", { class: "plain" }, items);
  }
}
