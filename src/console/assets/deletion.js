// The dialogs that delete a group or a stream.

import { h, isolated } from "./dom.js";
import { adminPath, path, remove } from "./api.js";
import { confirmPlan, typedNameField } from "./changes.js";
import { checkField } from "./fields.js";
import { count, plural, shards } from "./format.js";

/**
 * Describes the part of a group's deletion that changes its shards.
 * @param {Api.GroupResponse} response
 */
function describeRemoval({ dryRun, removal }) {
  if (!removal?.shards.length) return null;
  const verb = dryRun ? "would be" : "was";
  return h(
    "p",
    {},
    `The Redis consumer group ${verb} removed from ${shards(removal.shards)}, with its position.`,
  );
}

/** @param {GroupContext} context */
export function removeGroup(context) {
  const { group } = context;
  const fromRedis = checkField(
    "Also remove it from Redis, and give up the messages that it has not processed",
  );
  const force = checkField("Force deletion despite live members, a running resize or corrupt metadata");
  /**
   * @param {object} body
   * @returns {Promise<Api.GroupResponse>}
   */
  const send = (body) =>
    remove(adminPath(group), { force: force.input.checked, fromRedis: fromRedis.input.checked, ...body });
  confirmPlan(context, {
    title: ["Delete the group ", isolated(group.name), " of ", isolated(group.stream)],
    text: "Its members stop reading. Messages are kept. Unless you remove the group from Redis, its position is kept too, and retention and scale-ins wait for the messages that it has not read.",
    fields: [typedNameField("group", group.name), fromRedis, force],
    action: "Delete group",
    plan: send,
    send,
    show: (plan) => [
      h(
        "p",
        {},
        "The group would be deleted.",
        plan.liveMembers ? ` Its ${plural(plan.liveMembers, "live member")} would stop.` : null,
      ),
      describeRemoval(plan),
    ],
    destroys: () => fromRedis.input.checked,
    report: (result) => [h("p", {}, "The group was deleted."), describeRemoval(result)],
    nextUrl: () => "#/",
  });
}

/**
 * Removes the Redis consumer group of a deleted or unmanaged group.
 * @param {GroupContext} context
 */
export function removeFromRedis(context) {
  const { group } = context;
  const force = checkField("Force the removal even if another application may use the group");
  /**
   * @param {object} body
   * @returns {Promise<Api.GroupResponse>}
   */
  const send = (body) => remove(adminPath(group), { fromRedis: true, force: force.input.checked, ...body });
  confirmPlan(context, {
    title: ["Remove ", isolated(group.name), " of ", isolated(group.stream), " from Redis"],
    text: "Its position and pending list are lost. Retention and scale-ins no longer wait for it.",
    fields: [force],
    action: "Remove",
    plan: send,
    send,
    show: (plan) => [
      !plan.removal?.unmanaged && h("p", { class: "error" }, "The group exists again, and would be deleted."),
      describeRemoval(plan),
    ],
    destroys: () => true,
    report: (result) => describeRemoval(result) ?? "No shard had the group.",
  });
}

/** @param {Api.DeleteStreamResponse} response */
function describeStreamDeletion({
  dryRun,
  consumerGroups,
  liveMembers,
  deleteData,
  messages,
  deadLetters,
  shardKeys,
}) {
  const groups = `${plural(consumerGroups.length, "group")} with ${plural(liveMembers, "live member")}`;
  const data = `${plural(messages, "message")} and ${plural(deadLetters, "dead letter")}`;
  const kept = shardKeys ? plural(messages, "message") : "any messages";
  const [deletes, keeps] = dryRun ? ["Deletes", "Keeps"] : ["Deleted", "Kept"];
  return h("p", {}, `${deletes} ${groups}. `, deleteData ? `${deletes} ${data}.` : `${keeps} ${kept}.`);
}

/** @param {Api.UnreadMessages} unread */
function describeUnread({ consumerGroup, undelivered, undeliveredIsAtLeast, pending }) {
  const bound = undeliveredIsAtLeast ? "at least " : "";
  return h(
    "p",
    {},
    isolated(consumerGroup),
    `: ${bound}${count(undelivered)} undelivered, ${count(pending)} pending`,
  );
}

/**
 * @param {ChangeContext} context
 * @param {string} stream
 */
export function removeStream(context, stream) {
  const data = checkField("Also delete all messages and dead letters");
  const force = checkField(
    "Force deletion despite live members, a running resize, corrupt metadata or unmanaged readers",
  );
  /**
   * @param {object} body
   * @returns {Promise<Api.DeleteStreamResponse>}
   */
  const send = (body) =>
    remove(`streams/${path(stream)}`, {
      deleteData: data.input.checked,
      force: force.input.checked,
      ...body,
    });
  confirmPlan(context, {
    title: ["Delete the stream ", isolated(stream)],
    text: "All of its groups are deleted, and its producers and consumers stop.",
    fields: [typedNameField("stream", stream), data, force],
    action: "Delete",
    plan: send,
    send,
    show: (plan) => [
      describeStreamDeletion(plan),
      plan.unread.map(describeUnread),
      plan.isBeingWritten &&
        h(
          "p",
          { class: "warning" },
          "The stream is still being written. Messages that arrive until the deletion are deleted too.",
        ),
      plan.rejection &&
        h("p", { class: "error" }, `The request would be rejected: ${plan.rejection.message}`),
    ],
    canConfirm: (plan) => !plan.rejection,
    destroys: (plan) => plan.deleteData,
    report: describeStreamDeletion,
  });
}
