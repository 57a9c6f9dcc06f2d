// The page of one key: its status, its messages and dead letters, and what an operator can do about it.

import { h, button, errorLine, fact, messageOf, panel, placeholder, replace } from "./dom.js";
import { get, monitoringPath } from "./api.js";
import { DeadLetters } from "./dead-letters.js";
import { FilterInput } from "./filter-input.js";
import { amount, isKnown, shards } from "./format.js";
import { Throttle } from "./live.js";
import { canWrite } from "./login.js";
import { Messages } from "./messages.js";
import { placeOf } from "./model.js";
import { errorText, keyText, loadMessage } from "./payloads.js";
import { isSkippable, keyStateBadge } from "./pending.js";
import { retryMessage } from "./retry.js";
import { skipBacklog, skipMessage } from "./skip.js";
import { time } from "./times.js";
import { update } from "./update.js";
import { keyOf, keyParameters, keyUrl, queryOf, visit } from "./urls.js";

/**
 * Explains a state that comes without any message of the key.
 * @param {Api.KeyStatus} status
 */
function explainState({ state, reason }) {
  if (state === "OK")
    return "Nothing is stuck. That is also true of a mistyped key, and of one whose messages became dead letters.";
  if (state === "BEHIND") return "The key's shard does not keep up, so its messages may be waiting.";
  return reason && `The state is unknown: ${reason}.`;
}

/** @param {Api.KeyStatus} status */
function describeStatus(status) {
  const { state, reason, waiting, isLowerBound, attempts, lastError } = status;
  const explanation = explainState(status);
  const timeFact = (/** @type {string} */ name, /** @type {Maybe<string>} */ at) =>
    at && fact(name, time(at));
  return [
    h(
      "dl",
      { class: "facts" },
      fact("State", keyStateBadge(state, reason)),
      state !== "OK" && fact("Waiting", amount(waiting, { atLeast: isLowerBound, reason })),
      timeFact("Behind since", status.behindSince),
      timeFact("Oldest published", status.oldestPublishedAt),
      isKnown(attempts) && fact("Attempts", amount(attempts)),
      timeFact("Next attempt", status.nextAttemptAt),
      status.shards.length > 0 && fact("In", shards(status.shards)),
    ),
    explanation && h("p", { class: "muted" }, explanation),
    lastError && h("p", {}, "Last error: ", errorText(lastError)),
    status.isSkippingBacklog && h("p", {}, "The key's backlog is being skipped."),
  ];
}

/** The panels of one key. */
class KeyView {
  #abort = new AbortController();
  #status = h("div", { class: "key-status" }, placeholder("Loading…"));
  #firstMessage = h("div", { class: "first-message" });
  #tools = h("div", { class: "tools" });
  #throttle = new Throttle((error) =>
    update(this.#status, h("p", { class: "muted" }, `Not available: ${messageOf(error)}`)),
  );
  /**
   * The place of the message in `#firstMessage`. Null after an error.
   * @type {string | null}
   */
  #firstPlace = "";

  /**
   * @param {GroupName} group
   * @param {Api.SessionResponse} session
   * @param {Api.FieldText} key
   */
  constructor(group, session, key) {
    this.key = key;
    const onDone = () => {
      this.#throttle.run(() => this.#loadStatus());
      this.refresh();
    };
    /** @type {GroupContext} */
    this.context = { group, session, onDone };
    this.messages = new Messages(group, session, { hasForm: false });
    this.deadLetters = new DeadLetters(group, session, { hasForm: false });
    const status = [h("p", {}, keyText(key)), this.#throttle.notice, this.#status, this.#firstMessage];
    this.panels = [
      panel("Key status", status, this.#tools),
      panel("Messages of the key", this.messages.element),
      panel("Dead letters of the key", this.deadLetters.element),
    ];
  }

  open() {
    this.#showTools(null);
    this.messages.open(keyParameters(this.key));
    this.deadLetters.open(keyParameters(this.key));
    this.refresh();
  }

  close() {
    this.#abort.abort();
    this.messages.close();
    this.deadLetters.close();
  }

  refresh() {
    this.messages.refresh();
    this.deadLetters.refresh();
    this.#throttle.runIfDue(() => this.#loadStatus());
  }

  async #loadStatus() {
    const endpoint = `${monitoringPath(this.context.group, "pending")}?${queryOf(keyParameters(this.key))}`;
    /** @type {Api.KeyStatus} */
    const status = await get(endpoint, { signal: this.#abort.signal });
    update(this.#status, describeStatus(status));
    this.#showTools(status);
    await this.#showFirstMessage(status.shards[0]);
  }

  /** @param {Api.KeyStatus | null} status */
  #showTools(status) {
    const { context, key } = this;
    if (!canWrite(context.session)) return;
    const first = status?.shards.find(isSkippable);
    const skipFirst = () =>
      first &&
      skipMessage(context, first, [
        ["Key: ", keyText(key)],
        ["State: ", keyStateBadge(first.state)],
        status?.lastError && ["Last error: ", errorText(status.lastError)],
      ]);
    update(
      this.#tools,
      button("Retry", () => retryMessage(context, { key })),
      button("Skip message", skipFirst, { disabled: !first }),
      button("Skip backlog", () => skipBacklog(context, key, { discard: false })),
      button("Discard backlog", () => skipBacklog(context, key, { discard: true }), { class: "danger-text" }),
    );
  }

  /**
   * Shows the message that the key's other messages wait for. The list below starts with the newest.
   * @param {Api.KeyInShard | undefined} first
   */
  async #showFirstMessage(first) {
    const place = first ? placeOf(first) : "";
    if (place === this.#firstPlace) return;
    const heading = h("h3", {}, "First unfinished message");
    try {
      update(this.#firstMessage, first && [heading, await loadMessage(this.context.group, first)]);
      this.#firstPlace = place;
    } catch (error) {
      update(this.#firstMessage, heading, errorLine(error));
      this.#firstPlace = null;
    }
  }
}

export class KeyTab {
  /** @type {FilterInput<Api.FieldText>} */
  #key = new FilterInput("key-key", "such as a customer's ID");
  #body = h("div", { class: "tab" });
  /** @type {KeyView | null} */
  #view = null;

  /**
   * @param {GroupName} group
   * @param {Api.SessionResponse} session
   */
  constructor(group, session) {
    this.group = group;
    this.session = session;
    const submit = (/** @type {Event} */ event) => {
      event.preventDefault();
      visit(keyUrl(group, this.#key.value));
    };
    const form = h(
      "form",
      { class: "line", on: { submit } },
      h("label", { class: "wide" }, "Key ", this.#key.input),
      h("button", { type: "submit", class: "main" }, "Show"),
    );
    this.content = [h("div", { class: "panel" }, form), this.#body];
  }

  /**
   * Shows the key that the URL's parameters name.
   * @param {UrlParameters} parameters
   */
  open(parameters) {
    this.close();
    const key = keyOf(parameters);
    this.#key.value = key;
    if (!key) return;
    this.#view = new KeyView(this.group, this.session, key);
    replace(this.#body, this.#view.panels);
    this.#view.open();
  }

  close() {
    this.#view?.close();
    this.#view = null;
    replace(this.#body);
  }

  refresh() {
    this.#view?.refresh();
  }
}
