// A group's blocked and busiest keys, with their first message, and the actions that retry and skip.

import { h, badge, button, isolated, replace, table } from "./dom.js";
import { adminPath, get, monitoringPath, post } from "./api.js";
import { amount, count, duration, plural } from "./format.js";
import { confirmPlan, requester, warnings } from "./actions.js";
import { textField } from "./dialog.js";
import { canReadMessages, canWrite } from "./login.js";
import { errorCounts, errorText, keyList, listedKey, loadMessage } from "./payloads.js";
import { groupUrl } from "./urls.js";

/** The request reads every shard, so it is repeated less often than the rest of the page. */
const MIN_INTERVAL_MS = 2_500;
const BACKOFF_FACTOR = 10;
const COLUMNS = [
  "Key",
  ...["Shard", "Message", "State", "Age", "Attempts", "Queue"].map((name) => ({ name, class: "narrow" })),
  { name: "Last error", class: "rest" },
];
const STATES = {
  FAILING: ["failing", "bad", "The last attempt failed."],
  RUNNING: ["running", "ongoing", "The handler has been running for a while."],
  OVERDUE: ["overdue", "busy", "The handler has timed out or lost its shard, but has not returned."],
  DELAYED: ["delayed", "ongoing", "The last attempt was declined or interrupted."],
  HELD: ["held", "ongoing", "The message waits for older ones in another shard, after a resize."],
  BUSY: ["busy", "", "The key is moving, but has a long queue."],
  BEHIND: ["behind", "busy", "The key's shard does not keep up, so its messages may be waiting."],
  OK: ["ok", "", "No message of the key is stuck."],
  UNKNOWN: ["unknown", "", "No consumer reports on this shard. These are its oldest pending messages."],
  SKIPPED: ["skipped", "ongoing", "The shard's owner skips the message once no handler is running for it."],
};
/** In these states nothing is wrong with the message, so skipping it is not offered. */
const NOT_AT_FAULT = ["BUSY", "HELD"];
/** In these states the message waits for its next attempt. */
const AWAITS_RETRY = ["FAILING", "DELAYED"];

/** Renders a key's state. An `explanation` replaces the usual one. */
export function keyStateBadge(state, explanation = null) {
  const [text, kind, title] = STATES[state] ?? STATES.UNKNOWN;
  return h("span", { title: explanation ?? title }, badge(text, kind));
}

function stateBadge(row) {
  const retained = row.retainedBy ? [" running in ", isolated(row.retainedBy)] : null;
  return h("span", {}, keyStateBadge(row.isSkipped ? "SKIPPED" : row.state), retained);
}

/** Retries the selected message and renders the outcome. It loses nothing, so there is no confirmation. */
export async function requestRetry(group, session, selection) {
  const requestedBy = requester(session) || "console";
  try {
    const result = await post(adminPath(group, "retry"), { ...selection, requestedBy });
    const when = result.running ? "once the running call has ended, unless it succeeds" : "now";
    const text = result.messages.length
      ? `${plural(result.messages.length, "message")} will be retried ${when}.`
      : "No message of this key waits for another attempt.";
    return [h("p", {}, text), warnings(result)];
  } catch (error) {
    return h("p", { class: "error" }, `The retry request failed: ${error.message}`);
  }
}

/** Describes a skip or its plan. With a `group`, the keys are links. */
export function describeSkip(
  { dryRun, messages, deadLetterKey, errors, remaining, ...result },
  group = null,
) {
  if (!messages.length) return [h("p", {}, "No failing message matches."), warnings(result)];
  const subject = (items) =>
    messages.length === 1 ? `Message ${items[0].id}` : plural(items.length, "message");
  const verb = (items) => {
    if (dryRun) return "would be";
    if (items.some((message) => !message.isAcknowledged)) return "will be";
    return items.length === 1 ? "was" : "were";
  };
  // A warning names the messages that were handled before the skip.
  const copied = messages.filter(
    (message) => !message.isDeleted && (message.hasDeadLetter || !message.isAcknowledged),
  );
  const lost = messages.filter((message) => message.isDeleted);
  const isWaiting = messages.some((message) => (dryRun ? message.isRunning : !message.isAcknowledged));
  const sentences = [
    copied.length && [`${subject(copied)} ${verb(copied)} dead-lettered to `, isolated(deadLetterKey), "."],
    lost.length &&
      `${subject(lost)} ${verb(lost)} skipped without a dead letter, after trimming or deletion.`,
    isWaiting && "A skip waits for the shard's owner and for a running handler. Restart a member that hangs.",
    remaining && `Skip again for the other ${count(remaining)}.`,
  ];
  const keys = messages.filter((message) => "key" in message).map((message) => message.key);
  return [
    h(
      "p",
      {},
      sentences.filter(Boolean).map((sentence) => [sentence, " "]),
    ),
    warnings(result),
    dryRun ? errorCounts(errors, messages.length) : null,
    dryRun && keys.length ? [h("h3", {}, "Keys"), keyList(keys, group)] : null,
  ];
}

export class PendingKeys {
  constructor(group, session) {
    this.group = group;
    this.session = session;
    this.mayRead = canReadMessages(session);
    this.dueAt = 0;
    const placeholder = this.mayRead ? "Loading…" : "Keys and errors need the MESSAGES role.";
    this.list = h("div", {}, h("p", { class: "placeholder" }, placeholder));
    this.detail = h("div", { "aria-live": "polite" });
    this.outcome = h("div", { class: "outcome", role: "status" });
    this.failing = [];
    this.skipButton = button("Skip by error or key", () => this.skipSelection(), {
      class: "danger-text",
      hidden: true,
    });
    this.element = h("div", { class: "pending-keys" }, this.outcome, this.list, this.detail);
  }

  /** Reloads the list if it is due. Never rejects. */
  async refresh(options) {
    const startedAt = performance.now();
    if (!this.mayRead || startedAt < this.dueAt) return;
    this.dueAt = Infinity;
    try {
      this.show(await get(monitoringPath(this.group, "pending"), options));
    } catch (error) {
      replace(this.list, h("p", { class: "muted" }, `Not available: ${error.message}`));
    }
    this.dueAt = startedAt + Math.max(MIN_INTERVAL_MS, (performance.now() - startedAt) * BACKOFF_FACTOR);
  }

  show({ pending, blockedKeys, keys }) {
    const summary = plural(pending, "pending message");
    this.failing = keys.filter((row) => row.state === "FAILING");
    this.skipButton.hidden = !canWrite(this.session) || !this.failing.length;
    if (!keys.length) {
      replace(this.list, h("p", { class: "placeholder" }, `${summary}. No key is blocked or busy.`));
      return;
    }
    const columns = canWrite(this.session) ? [...COLUMNS, "Actions"] : COLUMNS;
    const rows = keys.map((row) => this.cells(row).slice(0, columns.length));
    replace(
      this.list,
      h("p", { class: "muted" }, summary, blockedKeys ? `, ${plural(blockedKeys, "blocked key")}` : null),
      table("Blocked and busy keys", columns, rows, { class: "cards" }),
    );
  }

  cells(row) {
    const name = `${row.shardIndex}-${row.id}`;
    return [
      listedKey(row.key, this.group),
      h("span", { title: row.owner ?? "no owner" }, String(row.shardIndex)),
      button(row.id, () => this.showPayload(row), {
        class: "small",
        title: "Show the message",
        "data-key": `payload-${name}`,
      }),
      stateBadge(row),
      duration(row.ageMs),
      count(row.attempts),
      amount(row.queueLength),
      row.lastError === null ? null : errorText(row.lastError),
      row.isSkipped || NOT_AT_FAULT.includes(row.state) ? null : this.actions(row, name),
    ];
  }

  actions(row, name) {
    const retry = button("Retry", () => this.retry(row), { class: "small", "data-key": `retry-${name}` });
    const skip = button("Skip", () => this.skip(row), {
      class: "small danger-text",
      "data-key": `skip-${name}`,
    });
    return h("span", { class: "key-actions" }, AWAITS_RETRY.includes(row.state) ? [retry, " "] : null, skip);
  }

  async showPayload(row) {
    try {
      replace(this.detail, await loadMessage(this.group, row));
    } catch (error) {
      replace(this.detail, h("p", { class: "error", role: "alert" }, error.message));
    }
    this.detail.scrollIntoView({ block: "nearest" });
  }

  async retry({ shardIndex, id }) {
    // The listed key may be cut or missing, so the request names the message.
    const selection = { all: true, only: [{ shardIndex, id }] };
    this.showOutcome(await requestRetry(this.group, this.session, selection));
  }

  skip(row) {
    const { shardIndex, id } = row;
    confirmPlan({
      title: `Skip message ${id} in shard ${shardIndex}`,
      text: [
        "The message becomes a dead letter of this group, and the later messages of its key continue without it.",
        h("br", {}),
        ["Key: ", listedKey(row.key, this.group), h("br", {})],
        ["State: ", stateBadge(row), h("br", {})],
        row.lastError === null ? null : ["Last error: ", errorText(row.lastError)],
      ],
      fields: [],
      action: "Skip message",
      session: this.session,
      send: (body) => post(adminPath(this.group, "skip"), { ...body, shardIndex, id }),
      show: describeSkip,
      onDone: (result) => this.showSkipped(result),
    });
  }

  skipSelection() {
    // A text field cannot hold a line break, and any part of an error selects it.
    const [suggestion] = (this.failing[0]?.lastError ?? "").split(/[\r\n]/);
    const error = textField("Error contains", suggestion, {}, "Shorten it to match more errors.");
    const key = textField("Key", "", {}, "Leave empty for all keys.");
    confirmPlan({
      title: ["Skip failing messages of ", isolated(this.group.name)],
      text: "The first message of each matching key becomes a dead letter, and the key's later messages continue without it.",
      fields: [error, key],
      action: "Skip messages",
      session: this.session,
      send: (body) => {
        const selection = { error: error.input.value || undefined, key: key.input.value || undefined };
        if (!selection.error && !selection.key) throw new Error("Enter an error or a key.");
        return post(adminPath(this.group, "skip"), { ...body, ...selection });
      },
      show: (plan) => describeSkip(plan, this.group),
      isEmpty: (plan) => !plan.messages.length,
      onDone: (result) => this.showSkipped(result),
    });
  }

  showSkipped(result) {
    const link = h("a", { href: groupUrl(this.group, "dead-letters") }, "Show the dead letters");
    const hasDeadLetters = result.messages.some((item) => item.hasDeadLetter);
    this.showOutcome([describeSkip(result), hasDeadLetters ? link : null]);
  }

  showOutcome(content) {
    replace(this.outcome, content);
    replace(this.detail);
    this.dueAt = 0;
    this.refresh();
    this.outcome.scrollIntoView({ block: "nearest" });
  }
}
