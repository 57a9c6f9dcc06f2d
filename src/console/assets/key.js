// The page of one key: its status, its messages and dead letters, and what an operator can do about it.

import { h, button, fact, panel, replace } from "./dom.js";
import { adminPath, get, monitoringPath, post } from "./api.js";
import { amount, millis, plural, shards, time } from "./format.js";
import { confirmPlan, warnings } from "./actions.js";
import { DeadLetters } from "./dead-letters.js";
import { checkField } from "./dialog.js";
import { canWrite } from "./login.js";
import { Messages } from "./messages.js";
import { errorText, keyText, loadMessage } from "./payloads.js";
import { describeSkip, keyStateBadge, requestRetry } from "./pending.js";
import { keyOf, keyParameters, keyUrl, queryOf, visit } from "./urls.js";

/** `done` is what becomes of the messages, such as `discarded`. */
function describeBacklog({ dryRun, backlog, ...result }, done) {
  const { waiting, isLowerBound, isFinished } = backlog;
  const number =
    waiting === null
      ? "An unknown number of messages"
      : `${isLowerBound ? "At least " : ""}${plural(waiting, "message")}`;
  const verb = dryRun ? "would be" : !isFinished ? "will be" : waiting === 1 ? "was" : "were";
  return [h("p", {}, `${number} ${verb} ${done}.`), warnings(result)];
}

/** Each skip posts the key and its own `fields`. */
const SKIPS = [
  {
    name: "Skip message",
    text: "The key's first message becomes a dead letter, and its later messages continue without it.",
    show: describeSkip,
    isEmpty: (plan) => !plan.messages.length,
  },
  {
    name: "Skip backlog",
    text: "All of the key's waiting messages become dead letters, in order. Newer ones are handled as usual.",
    fields: { backlog: true },
    show: (result) => describeBacklog(result, "dead-lettered"),
  },
  {
    name: "Discard backlog",
    text: "This group loses all of the key's waiting messages, and keeps no dead letters. This needs a reason.",
    fields: { backlog: true, discard: true },
    show: (result) => describeBacklog(result, "discarded"),
  },
];

/** Explains a state that comes without any message of the key. */
function explainState({ state, reason }) {
  if (state === "OK")
    return "Nothing is stuck. That is also true of a mistyped key, and of one whose messages became dead letters.";
  if (state === "BEHIND") return "The key's shard does not keep up, so its messages may be waiting.";
  return reason && `The state is unknown: ${reason}.`;
}

function describeStatus(status) {
  const { state, reason, waiting, isLowerBound, attempts, lastError } = status;
  const explanation = explainState(status);
  const timeFact = (name, at) => (at ? fact(name, time(millis(at))) : null);
  const indexes = status.shards.map((shard) => shard.shardIndex).sort((one, other) => one - other);
  return [
    h(
      "dl",
      { class: "facts" },
      fact("State", keyStateBadge(state, reason)),
      state === "OK" ? null : fact("Waiting", amount(waiting, { atLeast: isLowerBound, reason })),
      timeFact("Behind since", status.behindSince),
      timeFact("Oldest published", status.oldestPublishedAt),
      attempts === null ? null : fact("Attempts", amount(attempts)),
      timeFact("Next attempt", status.nextAttemptAt),
      indexes.length ? fact("In", shards(indexes)) : null,
    ),
    explanation ? h("p", { class: "muted" }, explanation) : null,
    lastError ? h("p", {}, "Last error: ", errorText(lastError)) : null,
    status.isSkippingBacklog ? h("p", {}, "The key's backlog is being skipped.") : null,
  ];
}

/** The panels of one key. */
class KeyView {
  constructor(group, session, key) {
    Object.assign(this, { group, session, key });
    this.abort = new AbortController();
    this.status = h("div", { class: "key-status" }, h("p", { class: "placeholder" }, "Loading…"));
    this.firstMessage = h("div", { class: "first-message" });
    this.outcome = h("div", { class: "outcome", role: "status" });
    this.messages = new Messages(group, { hasForm: false });
    this.deadLetters = new DeadLetters(group, session, { hasForm: false });
    const buttons = [
      button("Retry", () => this.retry()),
      SKIPS.map((skip) => button(skip.name, () => this.confirm(skip), { class: "danger-text" })),
    ];
    this.panels = [
      panel(
        "Key status",
        [this.outcome, h("p", {}, keyText(key)), this.status, this.firstMessage],
        canWrite(session) && buttons,
      ),
      panel("Messages of the key", this.messages.element),
      panel("Dead letters of the key", this.deadLetters.element),
    ];
  }

  /** Reads everything again. The lists are searches, so a refresh adds no new messages to them. */
  load() {
    this.refresh();
    this.messages.open(keyParameters(this.key));
    this.deadLetters.open(keyParameters(this.key));
  }

  stop() {
    this.abort.abort();
    this.messages.stop();
    this.deadLetters.stop();
  }

  /** Reloads the status. Never rejects. */
  async refresh() {
    if (this.isRefreshing) return;
    this.isRefreshing = true;
    const endpoint = `${monitoringPath(this.group, "pending")}?${queryOf(keyParameters(this.key))}`;
    try {
      const status = await get(endpoint, { signal: this.abort.signal });
      const renderKey = JSON.stringify(status);
      if (renderKey !== this.renderKey) replace(this.status, describeStatus(status));
      this.renderKey = renderKey;
      this.updateLists(status);
      await this.showFirstMessage(status);
      const hasSkipEnded = this.isSkippingBacklog && !status.isSkippingBacklog;
      this.isSkippingBacklog = status.isSkippingBacklog;
      if (hasSkipEnded) this.load();
    } catch (error) {
      this.renderKey = null;
      replace(this.status, h("p", { class: "muted" }, `Not available: ${error.message}`));
    }
    this.isRefreshing = false;
  }

  /** Makes the listed messages agree with `status`. Never rejects. */
  async updateLists({ state, attempts, shards: [first] }) {
    const progress = JSON.stringify([state, attempts, first?.id]);
    // The messages of a key that is not stuck finish without a change of its status.
    const isCurrent = progress === this.listedProgress && state !== "OK";
    if (isCurrent || this.isUpdatingLists || this.messages.running) return;
    this.isUpdatingLists = true;
    try {
      const updated = await this.messages.search.updateUnfinished(this.abort.signal);
      this.messages.show();
      if (updated.some((message) => message.state === "DEAD_LETTERED"))
        this.deadLetters.open(keyParameters(this.key));
      this.listedProgress = progress;
    } catch {
      // The next refresh tries again.
    }
    this.isUpdatingLists = false;
  }

  /** Shows the message that the key's other messages wait for. The list below starts with the newest. */
  async showFirstMessage({ shards: [first] }) {
    const place = first && `${first.id} in shard ${first.shardIndex}`;
    if (place === this.firstPlace) return;
    const heading = h("h3", {}, "First unfinished message");
    try {
      replace(this.firstMessage, first ? [heading, await loadMessage(this.group, first)] : null);
      this.firstPlace = place;
    } catch (error) {
      replace(this.firstMessage, [heading, h("p", { class: "error" }, error.message)]);
      // No place equals null, so the next refresh replaces the error.
      this.firstPlace = null;
    }
  }

  async retry() {
    replace(this.outcome, await requestRetry(this.group, this.session, { key: this.key }));
    this.refresh();
  }

  confirm({ name, text, fields, show, isEmpty }) {
    const cancel = fields?.backlog && checkField("Cancel the key's running handler");
    const request = () => ({ ...fields, key: this.key, cancel: cancel?.input.checked });
    confirmPlan({
      title: name,
      text: [text, h("br", {}), "Key: ", keyText(this.key)],
      fields: cancel ? [cancel] : [],
      action: name,
      session: this.session,
      send: (body) => post(adminPath(this.group, "skip"), { ...body, ...request() }),
      show,
      isEmpty,
      onDone: (result) => {
        if (this.abort.signal.aborted) return;
        replace(this.outcome, show(result));
        this.isSkippingBacklog = result.backlog?.isFinished === false;
        this.load();
      },
    });
  }
}

export class KeyTab {
  constructor(group, session) {
    Object.assign(this, { group, session });
    this.input = h("input", {
      id: "key-key",
      type: "text",
      placeholder: "such as a customer's ID",
      autocomplete: "off",
    });
    const submit = (event) => {
      event.preventDefault();
      visit(keyUrl(group, this.input.value));
    };
    const form = h(
      "form",
      { class: "line", on: { submit } },
      h("label", { class: "wide" }, "Key ", this.input),
      h("button", { type: "submit", class: "main" }, "Show"),
    );
    this.body = h("div", { class: "tab" });
    this.content = [h("div", { class: "panel" }, form), this.body];
  }

  /** Shows the key that the URL's parameters name. */
  open(parameters) {
    this.close();
    const key = keyOf(parameters);
    this.input.value = typeof key === "string" ? key : "";
    if (!key) return;
    this.view = new KeyView(this.group, this.session, key);
    replace(this.body, this.view.panels);
    this.view.load();
  }

  close() {
    this.view?.stop();
    this.view = null;
    replace(this.body);
  }

  refresh() {
    this.view?.refresh();
  }
}
