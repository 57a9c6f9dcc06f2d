// The buttons that change a group, and the dialogs for the next steps of its problems.

import { button } from "./dom.js";
import { cancelSeek, pause, resume, seek, settings } from "./controls.js";
import { removeFromRedis, removeGroup } from "./deletion.js";
import { evict } from "./evict.js";
import { repair, resize } from "./resize.js";

/** @import { MemberTags } from "./model.js" */

/**
 * The buttons are aligned to the right, and only the first comes and goes. So none takes another's place.
 * @param {GroupContext} context
 * @param {Api.GroupResponse} summary
 * @param {MemberTags} tags
 */
export function groupTools(context, { controls = {}, shardCount }, tags) {
  return [
    controls.seek && button("Stop seek", () => cancelSeek(context)),
    button("Pause", () => pause(context)),
    button("Resume", () => resume(context), { disabled: !controls.pauses?.length }),
    button("Seek", () => seek(context), { disabled: Boolean(controls.seek) }),
    button("Settings", () => settings(context, controls)),
    button("Resize stream", () => resize(context, { suggested: shardCount, tags })),
    button("Delete group", () => removeGroup(context), { class: "danger-text" }),
  ];
}

/**
 * @param {GroupContext} context
 * @param {Api.Action} action
 * @param {MemberTags} tags
 */
export function openNextStep(context, action, tags) {
  switch (action.type) {
    case "RESUME":
      return resume(context);
    case "SEEK":
      return seek(context, action.to);
    case "CANCEL_SEEK":
      return cancelSeek(context);
    case "REPAIR_SHARDS":
      return repair(context);
    case "RESIZE":
      return resize(context, { suggested: action.shardCount, tags });
    case "EVICT":
      return evict(context, action.memberId);
    case "REMOVE_FROM_REDIS":
      return removeFromRedis({ ...context, group: { ...context.group, name: action.consumerGroup } });
  }
}
