// Runs failing messages again at once. That loses nothing.

import { h, button, isolated } from "./dom.js";
import { adminPath, post } from "./api.js";
import { confirmPlan, requester } from "./changes.js";
import { describeError } from "./dialog.js";
import { textField } from "./fields.js";
import { count, plural } from "./format.js";
import { outcomeReporter, warnings } from "./outcome.js";
import { errorCounts } from "./payloads.js";

/** @param {Api.RetryResponse} response */
function describeRetry({ dryRun, messages, running, remaining }) {
  if (!messages.length) return h("p", {}, "No matching message waits for another attempt.");
  const retried = `${dryRun ? "would" : "will"} be retried`;
  const due = messages.length - running;
  const sentences = [
    due > 0 && `${plural(due, "message")} ${retried}.`,
    running > 0 &&
      `${plural(running, "message")} ${retried} once the running call has ended, unless it succeeds.`,
    remaining > 0 && `Retry again for the other ${count(remaining)}.`,
  ];
  return h("p", {}, sentences.filter(Boolean).join(" "));
}

/**
 * Retries one key's message without a dialog.
 * @param {GroupContext} context
 * @param {object} selection
 */
export async function retryMessage({ group, session, onDone }, selection) {
  const title = ["Retry in ", isolated(group.name)];
  const showOutcome = outcomeReporter();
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
  const hint = "Leave empty for all failing messages. The plan lists their errors, and you can select one.";
  const error = textField("Error contains", "", {}, hint);
  /**
   * The row that the user has selected in the plan.
   * @type {string | undefined}
   */
  let exactError;
  error.input.addEventListener("input", () => (exactError = undefined));
  /** @param {string | undefined} selected */
  const select = (selected) => {
    // This withdraws the shown plan, even if the form cannot request the next one.
    error.input.dispatchEvent(new Event("input"));
    exactError = selected;
    error.input.focus();
    error.input.form?.requestSubmit();
  };
  /**
   * @param {object} body
   * @returns {Promise<Api.RetryResponse>}
   */
  const send = (body) =>
    post(adminPath(context.group, "retry"), {
      ...(error.input.value || exactError
        ? { error: error.input.value || undefined, exactError }
        : { all: true }),
      ...body,
    });
  confirmPlan(context, {
    title: ["Retry failing messages of ", isolated(context.group.name)],
    text: "The first message of each matching key runs again now. Nothing is lost, and the order is kept.",
    fields: [error],
    action: "Retry messages",
    plan: send,
    send,
    show: (plan) => [
      describeRetry(plan),
      errorCounts(plan.errors, plan.messages.length, {
        select: (selected, text) => button(text, () => select(selected), { class: "error-choice" }),
      }),
      exactError &&
        h(
          "p",
          {},
          button("Show all errors", () => select(undefined), { class: "small" }),
        ),
    ],
    canConfirm: (plan) => plan.messages.length > 0,
    report: describeRetry,
  });
}
