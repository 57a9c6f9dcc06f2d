// A group's blocked and busiest keys, with their first message and a button to skip it.

import { h, badge, button, isolated, replace, table } from "./dom.js";
import { adminPath, get, monitoringPath, post } from "./api.js";
import { amount, count, duration, plural } from "./format.js";
import { confirmPlan } from "./actions.js";
import { canWrite } from "./login.js";
import { messageCells } from "./messages.js";

/** The request reads every shard, so it is repeated less often than the rest of the page. */
const MIN_INTERVAL_MS = 2_500;
const BACKOFF_FACTOR = 10;
const COLUMNS = ["Key", "Shard", "Message", "State", "Age", "Attempts", "Queue", "Last error"];
const STATES = {
  FAILING: ["failing", "bad", "The last attempt failed."],
  RUNNING: ["running", "busy", "The handler has been running for a while."],
  DELAYED: ["delayed", "busy", "The handler has put the message off."],
  HELD: ["held", "busy", "The message waits for older ones in another shard, after a resize."],
  BUSY: ["busy", "", "The key is moving, but has a long queue."],
  UNKNOWN: ["unknown", "", "No consumer reports on this shard. These are its oldest pending messages."],
  SKIPPED: ["skipped", "busy", "The key continues when no handler is running for the message."],
};
/** In these states nothing is wrong with the message, so skipping it is not offered. */
const NOT_AT_FAULT = ["BUSY", "HELD"];

function stateBadge(row) {
  const [text, kind, title] = STATES[row.isSkipped ? "SKIPPED" : row.state] ?? STATES.UNKNOWN;
  return h("span", { title }, badge(text, kind));
}

function keyText(key) {
  if (key === null) return h("span", { class: "muted" }, "-");
  return h("span", { class: "name" }, typeof key === "string" ? key : `base64 ${key.base64}`);
}

function describeSkip({ dryRun, id, deadLetterKey, isRunning, isAcknowledged }) {
  const verb = dryRun ? "would be" : "was";
  const isWaiting = dryRun ? isRunning : !isAcknowledged;
  return h(
    "p",
    {},
    deadLetterKey
      ? [`Message ${id} ${verb} dead-lettered to `, isolated(deadLetterKey), "."]
      : `Message ${id} ${verb} skipped without a dead letter, because it was trimmed or deleted.`,
    isWaiting ? " Its key continues when no handler is running for it. Restart a member that hangs." : null,
    deadLetterKey && !dryRun ? " To process it again, redrive it under Dead letters." : null,
  );
}

export class PendingKeys {
  constructor(group, session) {
    this.group = group;
    this.session = session;
    this.mayRead = session.roles.includes("MESSAGES") || session.roles.includes("ADMIN");
    this.dueAt = 0;
    this.list = h(
      "div",
      {},
      this.mayRead ? null : h("p", { class: "placeholder" }, "Keys and errors need the MESSAGES role."),
    );
    this.detail = h("div", { "aria-live": "polite" });
    this.element = h("div", { class: "pending-keys" }, this.list, this.detail);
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
      keyText(row.key),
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
      row.lastError === null ? null : h("span", { class: "last-error" }, row.lastError),
      row.isSkipped || NOT_AT_FAULT.includes(row.state)
        ? null
        : button("Skip", () => this.skip(row), { class: "small danger-text", "data-key": `skip-${name}` }),
    ];
  }

  async showPayload({ shardIndex, id }) {
    try {
      const { messages } = await get(`${monitoringPath(this.group, "shards", shardIndex, "messages")}?id=${id}`);
      replace(
        this.detail,
        messages.length
          ? table("Message", ["Id", "Time", "Fields"], messages.map(messageCells), { class: "cards messages" })
          : h("p", { class: "placeholder" }, `Message ${id} was trimmed or deleted.`),
      );
    } catch (error) {
      replace(this.detail, h("p", { class: "error", role: "alert" }, error.message));
    }
    this.detail.scrollIntoView({ block: "nearest" });
  }

  skip(row) {
    const { shardIndex, id } = row;
    confirmPlan({
      title: `Skip message ${id} in shard ${shardIndex}`,
      text: [
        "The message becomes a dead letter of this group, and the later messages of its key continue without it.",
        h("br", {}),
        ["Key: ", keyText(row.key), h("br", {})],
        ["State: ", stateBadge(row), h("br", {})],
        row.lastError === null ? null : ["Last error: ", h("span", { class: "last-error" }, row.lastError)],
      ],
      fields: [],
      action: "Skip message",
      session: this.session,
      send: (body) => post(adminPath(this.group, "skip"), { ...body, shardIndex, id }),
      show: describeSkip,
      onDone: (result) => {
        replace(this.detail, describeSkip(result));
        this.detail.scrollIntoView({ block: "nearest" });
      },
    });
  }
}
