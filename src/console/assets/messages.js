// The Messages tab, with the filters of `rsc tail`. The URL holds the search.
//
// A `KeySearch` or a `ShardSearch` reads and renders the messages. This module runs it, shows its
// progress and stops it.

import {
  h,
  button,
  errorLine,
  messageOf,
  placeholder,
  replace,
  setAttribute,
  setText,
  showStart,
} from "./dom.js";
import { ApiError } from "./api.js";
import { FilterInput } from "./filter-input.js";
import { KeySearch } from "./key-search.js";
import { Backoff, Throttle } from "./live.js";
import { canReadMessages } from "./login.js";
import { SearchRange } from "./search-range.js";
import { ShardSearch } from "./shard-search.js";
import { update } from "./update.js";
import { groupUrl, keyOf, keyParameters, visit } from "./urls.js";

/** @import { ReadOptions } from "./search-range.js" */
/** @typedef {KeySearch | ShardSearch} Search */

const LIMIT = 20;
const FOLLOW_MS = 1_000;
/** Following waits this multiple of a step's time, so that it adds little load. */
const BACKOFF_FACTOR = 4;
/** Following keeps this many of the newest messages on the page. */
const FOLLOW_LIMIT = 200;

/** @param {string} name */
function timeInput(name) {
  const title = "An age such as 10m, a time such as 2026-01-31T12:00:00Z, or an entry ID";
  return h("input", {
    id: `messages-${name}`,
    type: "text",
    placeholder: "10m, time or id",
    title,
    autocomplete: "off",
  });
}

class SearchForm {
  /** @type {FilterInput<Api.FieldText>} */
  #key = new FilterInput("messages-key", "such as an order number");
  #inputs = {
    since: timeInput("since"),
    until: timeInput("until"),
    shard: h("input", { id: "messages-shard", type: "number", min: 0, step: 1, placeholder: "all" }),
    order: h(
      "select",
      { id: "messages-order" },
      h("option", { value: "" }, "newest first"),
      h("option", { value: "asc" }, "oldest first"),
    ),
  };
  #follow = h("input", { id: "messages-follow", type: "checkbox", on: { change: () => this.#submit() } });

  /** @param {GroupName} group */
  constructor(group) {
    this.group = group;
    const submit = (/** @type {Event} */ event) => {
      event.preventDefault();
      this.#submit();
    };
    this.element = h(
      "form",
      { class: "line", on: { submit, input: () => this.#enableInputs() } },
      h("label", {}, "Key ", this.#key.input),
      h("label", {}, "Since ", this.#inputs.since),
      h("label", {}, "Until ", this.#inputs.until),
      h("label", {}, "Shard ", this.#inputs.shard),
      h("label", {}, "Order ", this.#inputs.order),
      h("label", { class: "check" }, this.#follow, " Follow"),
      h("button", { type: "submit", class: "main" }, "Show"),
    );
  }

  /** The coordinator chooses the shards and the order of a key's messages, and following has no end. */
  #enableInputs() {
    const { until, shard, order } = this.#inputs;
    shard.disabled = this.#key.value !== "";
    until.disabled = this.#follow.checked;
    order.disabled = shard.disabled || until.disabled;
  }

  #submit() {
    const values = Object.fromEntries(
      Object.entries(this.#inputs).map(([name, input]) => [name, input.value]),
    );
    const follow = this.#follow.checked ? "on" : "";
    visit(groupUrl(this.group, "messages", { ...keyParameters(this.#key.value), ...values, follow }));
  }

  /** @param {UrlParameters} parameters */
  show(parameters) {
    this.#key.value = keyOf(parameters);
    for (const [name, input] of Object.entries(this.#inputs)) input.value = parameters[name] ?? "";
    this.#follow.checked = Boolean(parameters.follow);
    this.#enableInputs();
  }
}

/**
 * @param {GroupName} group
 * @param {UrlParameters} parameters
 */
function createSearch(group, parameters) {
  const { since = "", until = "", shard = "", order, follow } = parameters;
  const range = new SearchRange({ from: since.trim(), to: follow ? "" : until.trim() });
  const key = keyOf(parameters);
  if (key) return new KeySearch(group, key, range);
  return new ShardSearch(group, {
    shard: /^\d+$/.test(shard) ? Number(shard) : null,
    order: order === "asc" && !follow ? "asc" : "desc",
    range,
  });
}

export class Messages {
  #bar = h("progress", { "aria-label": "Progress of the search" });
  #note = h("span");
  #stopButton = button("Stop", () => this.#stop(), { class: "small" });
  #newButton = button("Show new messages", () => this.#start(), { class: "small main" });
  #previousButton = button("Previous page", () => this.#turnBack(), { hidden: true });
  #moreButton = button("", () => this.#readMore(), { hidden: true });
  #status = h(
    "div",
    { class: "search-status", hidden: true },
    this.#bar,
    this.#stopButton,
    this.#note,
    this.#newButton,
  );
  #errorBox = h("div", { role: "alert" });
  #result = h("div");
  #throttle = new Throttle((error) =>
    update(this.#errorBox, errorLine(`The messages cannot be refreshed: ${messageOf(error)}`)),
  );
  /** @type {UrlParameters} */
  #parameters = {};
  /** @type {Search | null} */
  #search = null;
  /** Ends the requests of the search, also those of a refresh. */
  #abort = new AbortController();
  /** @type {"running" | "interrupted" | "finished"} */
  #state = "finished";
  #isOutdated = false;
  /** @type {{shown: unknown, hasMore: boolean} | null} */
  #rendered = null;

  /**
   * Without its form, it shows only what `open` is given.
   * @param {GroupName} group
   * @param {Api.SessionResponse} session
   */
  constructor(group, session, { hasForm = true } = {}) {
    this.group = group;
    this.mayRead = canReadMessages(session);
    this.form = hasForm && this.mayRead ? new SearchForm(group) : null;
    const more = h("div", { class: "pager" }, this.#previousButton, this.#moreButton);
    const notices = [this.#status, this.#throttle.notice, this.#errorBox];
    this.element = h("div", {}, this.form?.element, notices, this.#result, more);
  }

  /**
   * Starts the search that the URL's parameters describe. Without any, that is for the latest messages.
   * @param {UrlParameters} parameters
   */
  open(parameters) {
    if (!this.mayRead) return replace(this.#result, placeholder("Messages need the MESSAGES role."));
    this.#parameters = parameters;
    this.form?.show(parameters);
    this.#start();
  }

  close() {
    this.#abort.abort();
    this.#search = null;
  }

  /** Updates the states of a finished search if that is due, and offers new messages. */
  refresh() {
    const search = this.#search;
    const { signal } = this.#abort;
    if (!search || this.#state !== "finished") return;
    this.#throttle.runIfDue(async () => {
      this.#isOutdated = await search.isOutdated(signal);
      update(this.#errorBox);
      this.#show();
    });
  }

  #start() {
    this.#search = createSearch(this.group, this.#parameters);
    this.#isOutdated = false;
    replace(this.#result);
    this.#run();
  }

  #stop() {
    this.#abort.abort();
    this.#state = "interrupted";
    this.#show();
  }

  #turnBack() {
    if (this.#search instanceof ShardSearch) this.#search.turnBack();
    this.#readMore();
  }

  async #readMore() {
    const search = this.#search;
    await this.#run();
    // The older messages of a key are appended, so the user goes on reading where they are.
    if (search === this.#search && search instanceof ShardSearch) showStart(this.element);
  }

  /** Reads the next page, or follows the search until it is stopped. */
  async #run() {
    const search = this.#search;
    if (!search) return;
    this.#abort.abort();
    this.#abort = new AbortController();
    const { signal } = this.#abort;
    const options = { signal, onProgress: () => this.#show() };
    this.#state = "running";
    this.#throttle.forgetAge();
    update(this.#errorBox);
    this.#show();
    try {
      if (this.#parameters.follow) await this.#followUntilStopped(search, options);
      else await search.readMore(LIMIT, options);
      if (signal.aborted) return;
      this.#state = "finished";
    } catch (error) {
      if (signal.aborted) return;
      this.#state = "interrupted";
      update(this.#errorBox, errorLine(error));
    }
    this.#show();
  }

  /**
   * @param {Search} search
   * @param {ReadOptions} options
   */
  async #followUntilStopped(search, options) {
    const backoff = new Backoff((costMs) => Math.max(FOLLOW_MS, costMs * BACKOFF_FACTOR));
    while (!options.signal.aborted) {
      const startedAt = performance.now();
      try {
        if (!document.hidden) await search.readArrivals(FOLLOW_LIMIT, options);
        update(this.#errorBox);
      } catch (error) {
        // Repeating a rejected request cannot help.
        const isRejected = error instanceof ApiError && error.status >= 400 && error.status < 500;
        if (options.signal.aborted || isRejected) throw error;
        update(this.#errorBox, errorLine(error));
      }
      this.#show();
      const pause = backoff.after(performance.now() - startedAt);
      await new Promise((resolve) => setTimeout(resolve, pause));
    }
  }

  #show() {
    const search = this.#search;
    if (!search) return;
    const isRunning = this.#state === "running";
    const isInterrupted = this.#state === "interrupted";
    const isFollowing = isRunning && Boolean(this.#parameters.follow) && !search.hasMore;
    const focused = document.activeElement;
    this.#status.hidden = false;
    this.#bar.hidden = !isRunning || isFollowing;
    setAttribute(
      this.#bar,
      "value",
      search.progress?.total ? search.progress.done / search.progress.total : null,
    );
    this.#stopButton.hidden = !isRunning;
    this.#newButton.hidden = isRunning || !this.#isOutdated;
    const hasPrevious = search instanceof ShardSearch && search.hasPrevious;
    this.#previousButton.hidden = this.#state !== "finished" || !hasPrevious;
    this.#moreButton.hidden = isRunning || !(search.hasMore || isInterrupted);
    setText(this.#moreButton, isInterrupted ? "Continue" : search.moreText);
    const activity = isFollowing ? `Following the newest ${FOLLOW_LIMIT}. ` : isRunning && "Searching… ";
    update(this.#note, activity, isInterrupted && "Stopped. ", search.describe(), search.range.describe());
    const buttons = [this.#stopButton, this.#moreButton, this.#previousButton, this.#newButton];
    if (buttons.some((element) => element === focused && element.hidden))
      buttons.find((element) => !element.hidden)?.focus({ preventScroll: true });
    // Rendering large payloads is slow.
    if (this.#rendered?.shown === search.shown && this.#rendered.hasMore === search.hasMore) return;
    this.#rendered = { shown: search.shown, hasMore: search.hasMore };
    update(this.#result, search.render());
  }
}
