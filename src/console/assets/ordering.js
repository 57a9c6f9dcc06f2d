// Key order across resizes: the shards that a group is waiting for, and the dialog that ends the wait.

import { h, button, isolated, table } from "./dom.js";
import { adminPath, post } from "./api.js";
import { confirmPlan } from "./changes.js";
import { count, plural, shards } from "./format.js";
import { canWrite } from "./login.js";
import { namedChip } from "./map.js";

/** @import { MemberTags } from "./model.js" */

const MAX_ROWS = 25;

/**
 * @param {Api.OrderStatus | null} status
 * @param {GroupContext} context
 * @param {MemberTags} tags
 */
export function orderWait(status, context, tags) {
  const blocking = status?.waitingFor ?? [];
  const rows = blocking
    .slice(0, MAX_ROWS)
    .map(({ shardIndex, owner, paused, remaining, remainingIsAtLeast }) => ({
      key: shardIndex,
      cells: [
        String(shardIndex),
        paused ? "paused" : owner ? namedChip(tags, owner) : "none",
        `${remainingIsAtLeast ? "≥ " : ""}${count(remaining)}`,
      ],
    }));
  return h(
    "div",
    { class: "order-wait" },
    rows.length > 0 && [
      h("p", { class: "message" }, `Newer messages wait for ${plural(blocking.length, "shard")}.`),
      table("Shards that the group is waiting for", ["Shard", "Owner", "Messages left"], rows),
      blocking.length > MAX_ROWS &&
        h("p", { class: "muted" }, `and ${count(blocking.length - MAX_ROWS)} more`),
      canWrite(context.session) && button("Give up key order", () => giveUpOrder(context, status?.nextEpoch)),
    ],
  );
}

/** @param {Api.GiveUpOrderResponse} response */
function describeOvertaking({ overtaken, hasLaterResize }) {
  return h(
    "p",
    {},
    overtaken.length
      ? `Newer messages can overtake those left in ${shards(overtaken)}.`
      : "No older messages are left.",
    hasLaterResize && " The group may still wait for a later resize.",
  );
}

/**
 * @param {GroupContext} context
 * @param {Maybe<number>} epoch That of the displayed wait.
 */
function giveUpOrder(context, epoch) {
  /**
   * @param {object} body
   * @returns {Promise<Api.GiveUpOrderResponse>}
   */
  const send = (body) => post(adminPath(context.group, "give-up-order"), { epoch, ...body });
  confirmPlan(context, {
    title: ["Give up key order in ", isolated(context.group.name)],
    text: "The group gives up key order for one resize. No message is lost, but a key's newer messages can be processed before its older ones.",
    action: "Give up key order",
    plan: send,
    send,
    show: describeOvertaking,
    report: describeOvertaking,
  });
}
