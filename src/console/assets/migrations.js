// The progress of resizes.

import { h, badge, button, placeholder } from "./dom.js";
import { get, getGroups, monitoringPath } from "./api.js";
import { indexesOf, isKnown, plural, ranges } from "./format.js";
import { canWrite } from "./login.js";
import { migrationState, migrationTitle } from "./model.js";
import { problemLine } from "./problems.js";
import { rollBack } from "./resize.js";
import { countdown, time } from "./times.js";
import { update } from "./update.js";
import { groupUrl } from "./urls.js";

const STEPS = ["PREPARING", "ACTIVE", "DRAINING", "DEPRECATED"];
const MAX_ROWS = 10;

/**
 * Returns the names of the consumer groups that have a backlog in a removed shard.
 * @param {Api.MigrationResponse} migration
 */
function groupsWithBacklog({ drain = [] }) {
  return new Set(drain.flatMap((row) => row.waitsFor).map((wait) => wait.consumerGroup));
}

export class Migrations {
  /** The metadata version and the running migration at the latest read. */
  #readAt = "";
  element = h("div", { class: "migrations" }, placeholder("Loading…"));

  /** @param {GroupContext} context */
  constructor(context) {
    this.context = context;
    this.group = context.group;
  }

  /**
   * Refreshes while a migration is running, and after each metadata change.
   * @param {Api.GroupResponse} summary
   * @param {Api.OrderStatus | null} ordering
   * @param {AbortSignal} signal
   */
  async catchUp({ metadataVersion, activeMigration }, ordering, signal) {
    // The record of a scale-out ends before the group has finished the older messages.
    const isFinishing = isKnown(ordering?.nextEpoch) && ordering.hasConsumers;
    const readAt = `${metadataVersion} ${activeMigration} ${isFinishing}`;
    if (!activeMigration && readAt === this.#readAt) return;
    /** @type {Api.MigrationsResponse} */
    const { migrations, activeReshardingId } = await get(monitoringPath(this.group, "migrations"), {
      signal,
    });
    const running = migrations.find((row) => row.reshardingId === activeReshardingId);
    const awaited = running ? await this.readAwaitedGroups(running, signal) : [];
    this.#readAt = readAt;
    const shown = migrations.toReversed().slice(0, MAX_ROWS);
    const omitted = migrations.length - shown.length;
    update(
      this.element,
      shown.map((row, at) =>
        this.row(
          row,
          { isActive: row === running, isFinishing: isFinishing && at === 0 && row !== running },
          awaited,
        ),
      ),
      omitted > 0 && h("p", { class: "muted" }, `and ${plural(omitted, "older resize")}`),
      !shown.length && placeholder("This group has no record of a resize."),
    );
  }

  /**
   * Links to another group of the stream, whose page has the details of its problems.
   * @param {string} name
   */
  groupLink(name) {
    return h("a", { class: "name", href: groupUrl({ stream: this.group.stream, name }) }, name);
  }

  /**
   * Returns the problems of the other groups whose backlog the migration is waiting for.
   * @param {Api.MigrationResponse} migration
   * @param {AbortSignal} signal
   */
  async readAwaitedGroups(migration, signal) {
    const names = groupsWithBacklog(migration);
    names.delete(this.group.name);
    if (!names.size) return [];
    const { groups } = await getGroups({ stream: this.group.stream }, signal);
    return groups
      .filter((group) => names.has(group.consumerGroup))
      .map(({ consumerGroup, problems = [] }) => ({
        consumerGroup,
        problems: problems.filter(({ kind }) => kind !== "RESIZING"),
      }));
  }

  /**
   * @param {Api.MigrationResponse} row
   * @param {{isActive: boolean, isFinishing: boolean}} status
   * @param {{consumerGroup: string, problems: Api.Problem[]}[]} awaited
   */
  row(row, { isActive, isFinishing }, awaited) {
    const isRollback = row.state === "ROLLING_BACK" || row.state === "ROLLED_BACK";
    const steps = isRollback ? ["ROLLING_BACK", "ROLLED_BACK"] : STEPS;
    const unfinished = [...groupsWithBacklog(row)];
    const reached = steps.indexOf(row.state) - (isFinishing ? 1 : 0);
    return h(
      "article",
      { class: `migration ${isActive ? "active" : "over"}`, "data-key": row.reshardingId },
      h(
        "div",
        { class: "migration-head" },
        h("strong", {}, migrationTitle(row)),
        isFinishing
          ? badge("FINISHING", "ongoing")
          : badge(row.replacedBy ? "REPLACED" : migrationState(row.state), isActive ? "ongoing" : "off"),
        h("small", { class: "name" }, row.reshardingId),
        isActive && !isRollback && row.canBeRolledBack && canWrite(this.context.session)
          ? button("Roll back", () => rollBack(this.context, row))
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
      isFinishing &&
        h("p", { class: "message" }, "The group has not finished the messages from before the resize."),
      row.waitsFor ? h("p", { class: "message" }, row.waitsFor) : null,
      row.deprecatedAfter && isActive
        ? h("p", {}, "can be rolled back for at least ", countdown(row.deprecatedAfter, "0 s"))
        : null,
      row.retiredShards.length
        ? h(
            "p",
            {},
            `drained: ${ranges(indexesOf(row.retiredShards))}; `,
            row.retire === "DELETE"
              ? "their keys are deleted, after the replay window if retention is on"
              : "their keys are kept",
          )
        : null,
      unfinished.length
        ? h("p", {}, "groups with a backlog: ", h("span", { class: "name" }, unfinished.join(", ")))
        : null,
      isActive
        ? awaited.map(({ consumerGroup, problems }) =>
            problems.map((problem) => problemLine(problem, [this.groupLink(consumerGroup), ": "])),
          )
        : null,
    );
  }
}
