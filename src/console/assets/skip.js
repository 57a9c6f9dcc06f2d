// The dialogs that skip one message, the failing messages of many keys, or a key's backlog.

import { h, isolated } from "./dom.js";
import { adminPath, post } from "./api.js";
import { confirmPlan } from "./changes.js";
import { checkField, textField } from "./fields.js";
import { count, isKnown, plural } from "./format.js";
import { errorCounts, keyList, keyText } from "./payloads.js";
import { groupUrl } from "./urls.js";

/**
 * @param {GroupName} group
 * @param {() => object} selection
 */
function sender(group, selection) {
  /**
   * @param {object} body
   * @returns {Promise<Api.SkipResponse>}
   */
  const send = async (body) => post(adminPath(group, "skip"), { ...selection(), ...body });
  return { plan: send, send };
}

/**
 * @param {Api.SkipResponse} response
 * @param {GroupName} group
 * @returns {Content}
 */
function describeSkip({ dryRun, messages, deadLetterKey, errors, remaining }, group) {
  if (!messages.length) return h("p", {}, "No failing message matches.");
  /** @param {Api.SkippedMessage[]} items */
  const subjectAndVerb = (items) => {
    const subject = messages.length === 1 ? `Message ${items[0]?.id}` : plural(items.length, "message");
    if (dryRun) return `${subject} would be`;
    if (items.some((message) => !message.isAcknowledged)) return `${subject} will be`;
    return `${subject} ${items.length === 1 ? "was" : "were"}`;
  };
  // A warning names the messages that were handled before the skip.
  const copied = messages.filter(
    (message) => !message.isDeleted && (message.hasDeadLetter || !message.isAcknowledged),
  );
  const lost = messages.filter((message) => message.isDeleted);
  const isWaiting = messages.some((message) => (dryRun ? message.isRunning : !message.isAcknowledged));
  const sentences = [
    copied.length > 0 && [`${subjectAndVerb(copied)} dead-lettered to `, isolated(deadLetterKey), ". "],
    lost.length > 0 && `${subjectAndVerb(lost)} skipped without a dead letter, after trimming or deletion. `,
    isWaiting &&
      "A skip waits for the shard's owner and for a running handler. Restart a member that hangs. ",
    remaining > 0 && `Skip again for the other ${count(remaining)}.`,
  ];
  const keys = messages.filter((message) => "key" in message).map((message) => message.key);
  const hasDeadLetters = !dryRun && messages.some((message) => message.hasDeadLetter);
  return [
    h("p", {}, sentences),
    dryRun && errorCounts(errors, messages.length),
    dryRun && keys.length > 0 && [h("h3", {}, "Keys"), keyList(keys, group)],
    hasDeadLetters && h("a", { href: groupUrl(group, "dead-letters") }, "Show the dead letters"),
  ];
}

/** @param {GroupName} group */
function skipDescriptions(group) {
  const describe = (/** @type {Api.SkipResponse} */ response) => describeSkip(response, group);
  const canConfirm = (/** @type {Api.SkipResponse} */ plan) => plan.messages.length > 0;
  return { show: describe, report: describe, canConfirm };
}

/**
 * Skips the named message, which works whether it fails or hangs.
 * @param {GroupContext} context
 * @param {Api.MessageRef} message
 * @param {Content[]} facts One line each.
 */
export function skipMessage(context, { shardIndex, id }, facts) {
  confirmPlan(context, {
    title: `Skip message ${id} in shard ${shardIndex}`,
    text: [
      "The message becomes a dead letter of this group, and the later messages of its key continue without it.",
      facts.filter(Boolean).map((line) => [h("br"), line]),
    ],
    action: "Skip message",
    isExact: true,
    ...sender(context.group, () => ({ shardIndex, id })),
    ...skipDescriptions(context.group),
  });
}

/**
 * @param {GroupContext} context
 * @param {string} suggestedError
 */
export function skipSelection(context, suggestedError) {
  // A text field cannot hold a line break, and any part of an error selects it.
  const [firstLine = ""] = suggestedError.split(/[\r\n]/);
  const error = textField("Error contains", firstLine, {}, "Shorten it to match more errors.");
  const key = textField("Key", "", {}, "Leave empty for all keys.");
  const selection = () => {
    if (!error.input.value && !key.input.value) throw new Error("Enter an error or a key.");
    return { error: error.input.value || undefined, key: key.input.value || undefined };
  };
  confirmPlan(context, {
    title: ["Skip failing messages of ", isolated(context.group.name)],
    text: "The first message of each matching key becomes a dead letter, and the key's later messages continue without it.",
    fields: [error, key],
    action: "Skip messages",
    ...sender(context.group, selection),
    ...skipDescriptions(context.group),
  });
}

/** @param {Api.SkipResponse} plan */
function hasNoBacklog({ backlog }) {
  return backlog?.waiting === 0 && !backlog.isLowerBound;
}

/**
 * @param {Api.SkipResponse} plan
 * @param {string} done What becomes of the messages, such as `discarded`.
 */
function describeBacklogPlan(plan, done) {
  const { waiting, isLowerBound } = plan.backlog ?? {};
  if (hasNoBacklog(plan)) return "The key has no unfinished messages.";
  if (!isKnown(waiting)) return `The key's messages would be ${done}. Their number is not known.`;
  return `${isLowerBound ? "At least " : ""}${plural(waiting, "message")} would be ${done}.`;
}

/**
 * @param {Api.SkipResponse} result
 * @param {string} done
 */
function describeBacklogResult({ backlog }, done) {
  const { skipped, isFinished } = backlog ?? {};
  if (skipped === 0) return `The key had no unfinished messages, so none was ${done}.`;
  if (!isFinished) return `The key's backlog is being ${done}. The number of messages is not known yet.`;
  if (!isKnown(skipped)) return `The key's backlog was ${done}. The consumers log the number of messages.`;
  return `${plural(skipped, "message was", "messages were")} ${done}.`;
}

/**
 * @param {GroupContext} context
 * @param {Api.FieldText} key
 * @param {{discard: boolean}} options
 */
export function skipBacklog(context, key, { discard }) {
  const cancel = checkField("Cancel the key's running handler");
  const action = discard ? "Discard backlog" : "Skip backlog";
  const done = discard ? "discarded" : "dead-lettered";
  const text = discard
    ? "This group loses all of the key's waiting messages, and keeps no dead letters. This needs a reason."
    : "All of the key's waiting messages become dead letters, in order. Newer ones are handled as usual.";
  confirmPlan(context, {
    title: [`${action} of `, keyText(key)],
    text,
    fields: [cancel],
    action,
    ...sender(context.group, () => ({ key, backlog: true, discard, cancel: cancel.input.checked })),
    show: (plan) => h("p", {}, describeBacklogPlan(plan, done)),
    canConfirm: (plan) => !hasNoBacklog(plan),
    destroys: () => discard,
    report: (result) => describeBacklogResult(result, done),
  });
}
