// A group's blocked and busiest keys, with their first message, and the buttons that retry and skip.

import { h, badge, button, errorLine, isolated, messageOf, placeholder, replace, table } from "./dom.js";
import { get, monitoringPath } from "./api.js";
import { amount, count, duration, plural } from "./format.js";
import { Throttle } from "./live.js";
import { canReadMessages, canWrite } from "./login.js";
import { placeOf } from "./model.js";
import { errorText, listedKey, loadMessage } from "./payloads.js";
import { retryMessage, retrySelection } from "./retry.js";
import { skipMessage, skipSelection } from "./skip.js";
import { update } from "./update.js";

/** The API lists no more keys. */
const MAX_ROWS = 100;
const COLUMNS = [
  "Key",
  ...["Shard", "Message", "State", "Age", "Attempts", "Queue"].map((name) => ({ name, class: "narrow" })),
  { name: "Last error", class: "rest" },
];
/**
 * The text, the colour and the explanation.
 * @type {Record<Api.KeyState | "SKIPPED", [string, string, string]>}
 */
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
/** In these states the message waits for its next attempt. */
const AWAITS_RETRY = ["FAILING", "DELAYED"];

/**
 * Skipping is not offered if nothing is wrong with the message.
 * @param {{state: Api.KeyState}} message
 */
export function isSkippable({ state }) {
  return state !== "BUSY" && state !== "HELD";
}

/**
 * Renders a key's state. An `explanation` replaces the usual one.
 * @param {keyof typeof STATES} state
 * @param {Maybe<string>} [explanation]
 */
export function keyStateBadge(state, explanation) {
  const [text, kind, title] = STATES[state] ?? STATES.UNKNOWN;
  return h("span", { title: explanation ?? title }, badge(text, kind));
}

/** @param {Api.PendingKey} row */
function stateBadge(row) {
  const retained = row.retainedBy ? [" running in ", isolated(row.retainedBy)] : null;
  return h("span", {}, keyStateBadge(row.isSkipped ? "SKIPPED" : row.state), retained);
}

/**
 * Says what the list leaves out.
 * @param {Api.PendingResponse} response
 */
function describeCut({ blockedKeys, keys }) {
  // During a resize, a key can have a row in two shards.
  const blocked = keys.filter((row) => row.state !== "BUSY");
  const listed = new Set(blocked.map((row) => JSON.stringify(row.key ?? placeOf(row)))).size;
  if (blockedKeys > listed) return ` Only ${count(listed)} of the blocked keys are listed.`;
  return keys.length >= MAX_ROWS ? ` Only the first ${count(keys.length)} keys are listed.` : "";
}

export class PendingKeys {
  /** The request reads every shard. */
  #throttle = new Throttle((error) =>
    update(this.#errorBox, h("p", { class: "warning" }, `The keys cannot be read: ${messageOf(error)}`)),
  );
  #errorBox = h("div");
  #list = h("div");
  #detail = h("div", { "aria-live": "polite" });
  element = h(
    "div",
    { class: "pending-keys" },
    this.#throttle.notice,
    this.#errorBox,
    this.#list,
    this.#detail,
  );
  tools = h("div", { class: "tools" });

  /**
   * @param {GroupName} group
   * @param {Api.SessionResponse} session
   */
  constructor(group, session) {
    const onDone = () => {
      replace(this.#detail);
      this.#throttle.run(() => this.#load());
    };
    /** @type {GroupContext} */
    this.context = { group, session, onDone };
    this.mayRead = canReadMessages(session);
    update(this.#list, placeholder(this.mayRead ? "Loading…" : "Keys and errors need the MESSAGES role."));
    // Retrying all keys needs no list.
    this.#showTools(null);
  }

  /** Reloads the list if it is due. */
  refresh() {
    if (this.mayRead) this.#throttle.runIfDue(() => this.#load());
  }

  async #load() {
    this.#show(await get(monitoringPath(this.context.group, "pending")));
    update(this.#errorBox);
  }

  /** @param {Api.PendingKey[] | null} keys Null if they are not known. */
  #showTools(keys) {
    if (!canWrite(this.context.session)) return;
    const failing = keys?.find((row) => row.state === "FAILING");
    update(
      this.tools,
      button("Retry all or by error", () => retrySelection(this.context), { disabled: keys?.length === 0 }),
      button("Skip by error or key", () => skipSelection(this.context, failing?.lastError ?? ""), {
        disabled: !failing,
      }),
    );
  }

  /** @param {Api.PendingResponse} response */
  #show(response) {
    const { pending, blockedKeys, keys } = response;
    const summary = plural(pending, "pending message");
    this.#showTools(keys);
    if (!keys.length && !blockedKeys)
      return update(this.#list, placeholder(`${summary}. No key is blocked or busy.`));
    const columns = canWrite(this.context.session) ? [...COLUMNS, "Actions"] : COLUMNS;
    const rows = keys.map((row) => ({ key: placeOf(row), cells: this.#cells(row) }));
    const blocked = blockedKeys ? `, ${plural(blockedKeys, "blocked key")}` : "";
    update(
      this.#list,
      h("p", { class: "muted" }, `${summary}${blocked}.${describeCut(response)}`),
      table("Blocked and busy keys", columns, rows, { class: "cards" }),
    );
  }

  /** @param {Api.PendingKey} row */
  #cells(row) {
    return [
      listedKey(row.key, this.context.group),
      h("span", { title: row.owner ?? "no owner" }, String(row.shardIndex)),
      button(row.id, () => this.#showPayload(row), { class: "small", title: "Show the message" }),
      stateBadge(row),
      duration(row.ageMs),
      count(row.attempts),
      amount(row.queueLength),
      row.lastError ? errorText(row.lastError) : null,
      this.#actions(row),
    ];
  }

  /**
   * Both buttons keep their places in every state.
   * @param {Api.PendingKey} row
   */
  #actions(row) {
    const { shardIndex, id, lastError, isSkipped } = row;
    // The listed key may be cut or missing, so the request names the message.
    const retry = () => retryMessage(this.context, { all: true, only: [{ shardIndex, id }] });
    const skip = () =>
      skipMessage(this.context, row, [
        ["Key: ", listedKey(row.key, this.context.group)],
        ["State: ", stateBadge(row)],
        lastError && ["Last error: ", errorText(lastError)],
      ]);
    return h(
      "span",
      { class: "row-actions" },
      button("Retry", retry, { class: "small", disabled: isSkipped || !AWAITS_RETRY.includes(row.state) }),
      button("Skip", skip, { class: "small", disabled: isSkipped || !isSkippable(row) }),
    );
  }

  /** @param {Api.PendingKey} row */
  async #showPayload(row) {
    replace(this.#detail, await loadMessage(this.context.group, row).catch(errorLine));
    this.#detail.scrollIntoView({ block: "nearest" });
  }
}
