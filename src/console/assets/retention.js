// Describes and changes a stream's retention.

import { h, isolated } from "./dom.js";
import { path, post } from "./api.js";
import { confirmPlan } from "./changes.js";
import { describePosition } from "./controls.js";
import { checkField, durationField } from "./fields.js";
import { duration, isKnown, plural, shards } from "./format.js";

const HOUR_MS = 3_600_000;
/** The API takes up to 100 years. */
const MAX_WINDOW_MS = 100 * 365.25 * 24 * HOUR_MS;
/** @type {Record<string, string>} */
const CAUSES = {
  PENDING: "has not acknowledged",
  TOO_MANY_KEYS: "has pending messages of too many keys, so retention stops at",
  UNDELIVERED: "has not read",
  GROUP_MISSING: "is missing in Redis and would start at",
};

/**
 * @param {Api.RetentionHolder} holder
 * @returns {Content}
 */
export function describeHolder(holder) {
  const { reason, oldestId, overdueMs, seekTo } = holder;
  return [
    holder.unmanaged ? "The deleted or unmanaged group " : "Group ",
    isolated(holder.consumerGroup),
    ` holds back ${shards(holder.shards)}: it `,
    seekTo
      ? ["is seeking to ", describePosition(seekTo)]
      : `${CAUSES[reason] ?? "needs"} message ${oldestId}, which left the window ${duration(overdueMs)} ago`,
    ".",
  ];
}

/** @param {Api.RetentionResponse} response */
function describeRetention({ windowMs, isDefault, trimmable, trimmableIsAtLeast, heldBy }) {
  if (!isKnown(windowMs)) return h("p", {}, "Retention is off: no messages are trimmed.");
  return [
    h(
      "p",
      {},
      `The window is ${isDefault ? "up to " : ""}${duration(windowMs)}. `,
      `${trimmableIsAtLeast ? "At least " : ""}${plural(trimmable, "message")} can be trimmed now.`,
    ),
    heldBy.map((holder) => h("p", {}, describeHolder(holder))),
  ];
}

/**
 * @param {ChangeContext} context
 * @param {Api.StreamSummary} stream
 */
export function setRetention(context, { streamPrefix, retentionWindowMs, retentionIsDefault = false }) {
  const hours = durationField(
    "Replay window in hours",
    retentionWindowMs,
    HOUR_MS,
    "Leave empty to turn retention off.",
    { max: MAX_WINDOW_MS },
  );
  const useDefault = checkField(
    "Use the default: up to 24 hours, and less while Redis is above 70% of maxmemory",
  );
  useDefault.input.checked = retentionIsDefault;
  hours.input.addEventListener("input", () => (useDefault.input.checked = false));
  /**
   * @param {object} body
   * @returns {Promise<Api.RetentionResponse>}
   */
  const send = async (body) => {
    const isDefault = useDefault.input.checked;
    // The form may show a setting that someone else has changed since.
    if (isDefault === retentionIsDefault && (isDefault || !hours.isChanged()))
      throw new Error("No setting has been changed.");
    const windowMs = isDefault ? null : hours.value();
    return post(`streams/${path(streamPrefix)}/retention`, { windowMs, default: isDefault, ...body });
  };
  confirmPlan(context, {
    title: ["Retention of ", isolated(streamPrefix)],
    text: "Messages that every group has acknowledged are trimmed once they are older than the window. Unread and pending messages are kept.",
    fields: [hours, useDefault],
    action: "Apply",
    plan: send,
    send,
    show: describeRetention,
    destroys: (plan) => plan.trimmable > 0,
    report: describeRetention,
  });
}
