// Key order across resizes: the shards that a group is waiting for, and the dialog that ends the wait.

import { h, button, isolated, replace, table } from "./dom.js";
import { adminPath, post } from "./api.js";
import { count, plural, shards } from "./format.js";
import { confirmPlan } from "./actions.js";
import { namedChip } from "./map.js";

const MAX_ROWS = 25;

export class OrderWait {
  /** `onGiveUp` gets the epoch of the displayed wait. It is null for users who may not write. */
  constructor(tags, { onGiveUp }) {
    Object.assign(this, { tags, onGiveUp, element: h("div", { class: "order-wait" }) });
  }

  /** `status` is null if it could not be read. */
  update(status) {
    const renderKey = JSON.stringify(status);
    if (renderKey === this.renderKey) return;
    this.renderKey = renderKey;
    const blocking = status?.waitingFor ?? [];
    const rows = blocking
      .slice(0, MAX_ROWS)
      .map(({ shardIndex, owner, paused, remaining, remainingIsAtLeast }) => [
        String(shardIndex),
        paused ? "paused" : owner === null ? "none" : namedChip(this.tags, owner),
        `${remainingIsAtLeast ? "≥ " : ""}${count(remaining)}`,
      ]);
    replace(
      this.element,
      rows.length
        ? [
            h("p", { class: "message" }, `Newer messages wait for ${plural(blocking.length, "shard")}.`),
            table("Shards that the group is waiting for", ["Shard", "Owner", "Messages left"], rows),
            blocking.length > MAX_ROWS
              ? h("p", { class: "muted" }, `and ${count(blocking.length - MAX_ROWS)} more`)
              : null,
            this.onGiveUp
              ? button("Give up key order", () => this.onGiveUp(status.nextEpoch), {
                  class: "danger-text",
                  "data-key": "give-up-order",
                })
              : null,
          ]
        : null,
    );
  }
}

export function giveUpOrder({ group, session, onDone }, epoch) {
  confirmPlan({
    title: ["Give up key order in ", isolated(group.name)],
    text: "The group gives up key order for one resize. No message is lost, but a key's newer messages can be processed before its older ones.",
    fields: [],
    action: "Give up key order",
    session,
    onDone,
    send: (body) => post(adminPath(group, "give-up-order"), { ...body, epoch }),
    show: ({ overtaken, hasLaterResize }) =>
      h(
        "p",
        {},
        overtaken.length
          ? `Newer messages can overtake those left in ${shards(overtaken.map((item) => item.shardIndex))}.`
          : "No older messages are left.",
        hasLaterResize ? " The group may still wait for a later resize." : null,
      ),
  });
}
