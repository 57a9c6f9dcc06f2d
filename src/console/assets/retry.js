// Runs failing messages again at once. That loses nothing.

import { h, isolated } from "./dom.js";
import { adminPath, post } from "./api.js";
import { confirmPlan, requester } from "./changes.js";
import { describeError } from "./dialog.js";
import { textField } from "./fields.js";
import { count, plural } from "./format.js";
import { showOutcome, warnings } from "./outcome.js";
import { errorCounts } from "./payloads.js";

/** @param {Api.RetryResponse} response */
function describeRetry({ dryRun, messages, running, remaining, errors }) {
  if (!messages.length) return h("p", {}, "No matching message waits for another attempt.");
  const sentences = [
    `${plural(messages.length, "message")} ${dryRun ? "would" : "will"} be retried.`,
    running > 0 && `${plural(running, "running call has", "running calls have")} to end first.`,
    remaining > 0 && `Retry again for the other ${count(remaining)}.`,
  ];
  return [h("p", {}, sentences.filter(Boolean).join(" ")), dryRun && errorCounts(errors, messages.length)];
}

/**
 * Retries one key's message without a dialog.
 * @param {GroupContext} context
 * @param {object} selection
 */
export async function retryMessage({ group, session, onDone }, selection) {
  const title = ["Retry in ", isolated(group.name)];
  try {
    /** @type {Api.RetryResponse} */
    const result = await post(adminPath(group, "retry"), {
      ...selection,
      requestedBy: requester(session) || "console",
    });
    showOutcome(title, [describeRetry(result), warnings(result)]);
  } catch (error) {
    showOutcome(title, describeError(error));
  }
  onDone();
}

/** @param {GroupContext} context */
export function retrySelection(context) {
  const error = textField("Error contains", "", {}, "Leave empty to retry all keys.");
  /**
   * @param {object} body
   * @returns {Promise<Api.RetryResponse>}
   */
  const send = (body) =>
    post(adminPath(context.group, "retry"), {
      ...(error.input.value ? { error: error.input.value } : { all: true }),
      ...body,
    });
  confirmPlan(context, {
    title: ["Retry failing messages of ", isolated(context.group.name)],
    text: "The first message of each matching key runs again now. Nothing is lost, and the order is kept.",
    fields: [error],
    action: "Retry messages",
    plan: send,
    send,
    show: describeRetry,
    canConfirm: (plan) => plan.messages.length > 0,
    report: describeRetry,
  });
}
