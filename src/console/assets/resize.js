// The dialogs that change a stream's shards: resize, rollback and repair.

import { h, isolated } from "./dom.js";
import { adminPath, path, post } from "./api.js";
import { confirmPlan } from "./changes.js";
import { checkField, countField, field } from "./fields.js";
import { count, duration, indexesOf, plural, ranges, shards } from "./format.js";
import { chip } from "./map.js";
import { migrationTitle } from "./model.js";
import { problemLine } from "./problems.js";

/** @import { MemberTags } from "./model.js" */

const MAX_MEMBERS = 20;
/** The ID of a resize that had nothing to do, because someone else has made it since the plan. */
const NOOP = "noop";

/** The counterpart of `--force` for a resize and a rollback. */
function forceField() {
  const force = checkField("Go ahead even if blocked keys would then stop a group (--force)");
  return { ...force, body: () => ({ rejectIfBlocked: !force.input.checked }) };
}

/**
 * @param {GroupContext} context
 * @param {{suggested: number, tags: MemberTags}} options
 */
export function resize(context, { suggested, tags }) {
  const { stream } = context.group;
  const target = countField("New shard count", { value: suggested, required: true }, null);
  const retire = field(
    "After removed shards are drained",
    h(
      "select",
      {},
      h("option", { value: "KEEP" }, "keep their keys"),
      h("option", { value: "DELETE" }, "delete their keys"),
    ),
  );
  const force = forceField();
  const endpoint = `streams/${path(stream)}/scale`;
  const request = () => ({
    targetShardCount: Number(target.input.value),
    retire: retire.input.value,
    ...force.body(),
  });
  confirmPlan(context, {
    title: ["Resize stream ", isolated(stream)],
    text: "All groups of the stream change together.",
    fields: [target, retire, force],
    action: "Resize",
    /** @returns {Promise<Api.ScalePlan>} */
    plan: (body) => post(endpoint, { ...request(), ...body }),
    /** @returns {Promise<Api.ScaleResponse>} */
    send: (body) => post(endpoint, { ...request(), ...body }),
    show: (plan) => describeResize(plan, tags),
    canConfirm: (plan) => !plan.refusals?.length && plan.fromShardCount !== plan.targetShardCount,
    destroys: (plan) => plan.retire === "DELETE" && plan.shardsToDrain.length > 0,
    report: ({ reshardingId, targetShardCount }) =>
      reshardingId === NOOP
        ? `The stream already has ${plural(targetShardCount, "shard")}, so nothing was changed.`
        : `The resize to ${plural(targetShardCount, "shard")} has started.`,
  });
  target.input.select();
}

/**
 * @param {Api.ScalePlan} plan
 * @param {MemberTags} tags
 * @returns {Content}
 */
function describeResize(plan, tags) {
  if (plan.fromShardCount === plan.targetShardCount)
    return h("p", { class: "error" }, "The stream already has this many shards.");
  const row = (/** @type {string} */ name, /** @type {Content} */ text) => [
    h("dt", {}, name),
    h("dd", {}, text),
  ];
  const retired = plan.retire === "DELETE" ? "keys are deleted" : "keys are kept";
  const movedPercent = Math.round(plan.keysChangingShard * 1000) / 10;
  return [
    h("h3", {}, "Plan"),
    plan.refusals?.map((text) => h("p", { class: "error" }, `The request would be rejected: ${text}`)),
    plan.groupProblems?.map(({ consumerGroup, problems }) =>
      problems.map((problem) => problemLine(problem, [isolated(consumerGroup), ": "])),
    ),
    h(
      "dl",
      { class: "pairs" },
      row("Shards", `${count(plan.fromShardCount)} → ${count(plan.targetShardCount)}`),
      plan.addedShards.length > 0 && row("Created", ranges(indexesOf(plan.addedShards))),
      plan.shardsToDrain.length > 0 &&
        row("Drained and removed", `${ranges(indexesOf(plan.shardsToDrain))} (${retired})`),
      row(
        "Partition keys moved",
        `${movedPercent} %: clients that support key order keep it. Producers cannot be listed, so check their clients`,
      ),
      row("Producers may use the old count for", duration(plan.producerCacheWaitMs)),
      row(
        "Groups",
        plan.affectedConsumerGroups.map((name, at) => [at ? ", " : "", isolated(name)]),
      ),
    ),
    plan.groups.map((group) => describeMoves(group, tags)),
  ];
}

/**
 * @param {Api.GroupPlan} plan
 * @param {MemberTags} tags
 */
function describeMoves({ consumerGroup, moves, shardsPerMember }, tags) {
  const members = Object.entries(shardsPerMember);
  return h(
    "div",
    {},
    h(
      "p",
      {},
      h("span", { class: "name" }, consumerGroup),
      `: ${plural(moves.length, "shard moves", "shards move")}`,
      members.length ? "; shards per member afterwards:" : "; no consumers",
    ),
    h(
      "ul",
      { class: "inline" },
      members
        .slice(0, MAX_MEMBERS)
        .map(([id, number]) => h("li", {}, chip(tags, id), " ", isolated(id), ` ${count(number)}`)),
      members.length > MAX_MEMBERS &&
        h("li", {}, `and ${plural(members.length - MAX_MEMBERS, "more member")}`),
    ),
  );
}

/**
 * @param {GroupContext} context
 * @param {Api.MigrationResponse} migration
 */
export function rollBack(context, migration) {
  const { group } = context;
  const force = forceField();
  /**
   * @param {object} body
   * @returns {Promise<Api.MigrationResponse>}
   */
  const send = (body) =>
    post(adminPath(group, "migrations", migration.reshardingId, "rollback"), { ...force.body(), ...body });
  confirmPlan(context, {
    title: ["Roll back the resize of ", isolated(group.stream)],
    text: [
      "Migration ",
      h("span", { class: "name" }, migration.reshardingId),
      ` (${migrationTitle(migration)}) can be rolled back until a shard key is deleted or the resize completes.`,
    ],
    fields: [force],
    action: "Roll back",
    plan: send,
    send,
    show: (plan) => h("p", {}, describeRollbackPlan(plan)),
    canConfirm: (plan) => !plan.rollback,
    report: describeRollback,
  });
}

/** @param {Api.MigrationResponse} plan */
function describeRollbackPlan(plan) {
  if (plan.rollback) return `Nothing would be changed: the rollback has already ${rollbackProgress(plan)}.`;
  const { fromShardCount, toShardCount } = plan;
  const effect =
    toShardCount > fromShardCount
      ? "the added shards are drained and removed"
      : "the shards being removed are kept";
  return `Producers go back to ${plural(fromShardCount, "shard")} in every group; ${effect}. No messages are lost.`;
}

/** @param {Api.MigrationResponse} result */
function describeRollback(result) {
  const progress = rollbackProgress(result);
  if (result.isUnchanged) return `Nothing was changed: the rollback had already ${progress}.`;
  return `The rollback to ${plural(result.fromShardCount, "shard")} has ${progress}.`;
}

/** @param {Api.MigrationResponse} migration */
function rollbackProgress({ state }) {
  return state === "ROLLED_BACK" ? "finished" : "started";
}

/** @param {Api.RepairResponse} repair */
function describeRepair({ dryRun, createdShards, groups }) {
  const verb = dryRun ? "Recreate" : "Recreated";
  if (!createdShards.length && !groups.length) return h("p", {}, "Nothing is missing.");
  return [
    createdShards.length > 0 && h("p", {}, `${verb} ${shards(createdShards)}, empty.`),
    groups.map((row) =>
      h(
        "p",
        {},
        `${verb} `,
        isolated(row.consumerGroup),
        ` on ${shards(row.shards)}, with ${plural(row.messages, "message")} to read.`,
      ),
    ),
  ];
}

/** @param {GroupContext} context */
export function repair(context) {
  const { stream } = context.group;
  /**
   * @param {object} body
   * @returns {Promise<Api.RepairResponse>}
   */
  const send = (body) => post(`streams/${path(stream)}/repair`, body);
  confirmPlan(context, {
    title: ["Repair the shards of ", isolated(stream)],
    text: "Missing keys and Redis consumer groups are recreated for every group of the stream. A recreated group starts at the beginning of the shard, so no message is skipped, but messages may be processed again.",
    action: "Repair",
    plan: send,
    send,
    show: describeRepair,
    report: describeRepair,
  });
}
