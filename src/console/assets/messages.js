// The Messages tab, with the filters of `rsc tail`. The URL holds the search.
//
// A `KeySearch` or a `ShardSearch` reads and renders the messages. This module runs it, shows its
// progress and stops it.

import { h, button, replace, setAttribute, setText } from "./dom.js";
import { parseDuration } from "./format.js";
import { KeySearch } from "./key-search.js";
import { ShardSearch } from "./shard-search.js";
import { groupUrl, keyOf, visit } from "./urls.js";

const LIMIT = 20;
const FOLLOW_MS = 1_000;
/** Following waits this multiple of its last step's time, so that it adds little load. */
const BACKOFF_FACTOR = 4;
/** Following keeps this many of the newest messages on the page. */
const FOLLOW_LIMIT = 200;

/** Converts an age such as `10m`, or a time, to milliseconds. The API checks any other text. */
function bound(input) {
  const age = parseDuration(input);
  if (age !== null) return String(Math.max(0, Date.now() - age));
  return /^\d{4}-\d\d-\d\d/.test(input) && Date.parse(input) >= 0 ? String(Date.parse(input)) : input;
}

export class Messages {
  /** Without its form, it shows only what `open` is given. */
  constructor(group, { hasForm = true } = {}) {
    this.group = group;
    const input = (name, placeholder) =>
      h("input", { id: `messages-${name}`, type: "text", placeholder, autocomplete: "off" });
    this.inputs = {
      key: input("key", "such as an order number"),
      since: input("since", "10m, time or id"),
      until: input("until", "10m, time or id"),
      shard: h("input", { id: "messages-shard", type: "number", min: 0, step: 1, placeholder: "all" }),
      order: h(
        "select",
        { id: "messages-order" },
        h("option", { value: "" }, "newest first"),
        h("option", { value: "asc" }, "oldest first"),
      ),
    };
    this.inputs.key.addEventListener("input", () => this.enableInputs());
    this.follow = h("input", {
      id: "messages-follow",
      type: "checkbox",
      on: { change: () => this.submit() },
    });
    const submit = (event) => {
      event.preventDefault();
      this.submit();
    };
    const form = h(
      "form",
      { class: "line", on: { submit } },
      h("label", {}, "Key ", this.inputs.key),
      h("label", {}, "Since ", this.inputs.since),
      h("label", {}, "Until ", this.inputs.until),
      h("label", {}, "Shard ", this.inputs.shard),
      h("label", {}, "Order ", this.inputs.order),
      h("label", { class: "check" }, this.follow, " Follow"),
      h("button", { type: "submit", class: "main" }, "Show"),
    );
    // These elements are never replaced, so that progress cannot swallow a click.
    this.bar = h("progress", { "aria-label": "Progress of the search" });
    this.note = h("span");
    this.stopButton = button("Stop", () => this.stop(), { class: "small" });
    this.moreButton = button("", () => this.run(), { hidden: true });
    this.errorBox = h("div", { role: "alert" });
    this.result = h("div", { "aria-live": "polite" });
    this.element = h(
      "div",
      {},
      hasForm ? form : null,
      h("div", { class: "search-status" }, this.bar, this.stopButton, this.note),
      this.errorBox,
      this.result,
      h("div", { class: "pager" }, this.moreButton),
    );
  }

  /** The coordinator chooses the shards and the order of a key's messages. */
  enableInputs() {
    const { key, shard, order } = this.inputs;
    shard.disabled = order.disabled = key.value !== "";
  }

  submit() {
    const enabled = Object.entries(this.inputs).filter(([, input]) => !input.disabled);
    const parameters = Object.fromEntries(enabled.map(([name, input]) => [name, input.value]));
    if (this.follow.checked) parameters.follow = "on";
    // Without any parameter, the tab only shows its form.
    if (!Object.values(parameters).some(Boolean)) parameters.shard = "all";
    visit(groupUrl(this.group, "messages", parameters));
  }

  /** Starts the search that the URL's parameters describe, which ends the previous one. */
  open(parameters) {
    this.stop();
    const key = keyOf(parameters);
    const { since = "", until = "", order, follow } = parameters;
    const shard = /^\d+$/.test(parameters.shard) ? parameters.shard : "";
    const values = { key: key.base64 ? "" : key, since, until, shard, order: order === "asc" ? order : "" };
    for (const [name, input] of Object.entries(this.inputs)) input.value = values[name];
    this.follow.checked = Boolean(follow);
    this.enableInputs();

    const range = { from: bound(since.trim()), to: follow ? "" : bound(until.trim()) };
    if (key) this.search = new KeySearch(this.group, { key, ...range });
    else if (!Object.keys(parameters).length) this.search = null;
    else
      this.search = new ShardSearch(this.group, {
        shard,
        order: (!follow && values.order) || "desc",
        ...range,
      });
    this.rendered = null;
    replace(this.errorBox);
    if (this.search) this.run();
    else this.show();
  }

  stop() {
    if (!this.running) return;
    this.running.abort();
    this.running = null;
    this.isInterrupted = true;
    this.show();
  }

  /** Reads the next page, or follows the search until it is stopped. */
  async run() {
    const { search } = this;
    this.running = new AbortController();
    const { signal } = this.running;
    const options = { signal, onProgress: () => this.show() };
    this.isInterrupted = false;
    replace(this.errorBox);
    this.show();
    try {
      if (this.follow.checked) await this.followUntilStopped(search, options);
      else await search.readMore(LIMIT, options);
    } catch (error) {
      if (signal.aborted) return;
      this.isInterrupted = true;
      this.showError(error);
    }
    if (signal.aborted) return;
    this.running = null;
    this.show();
  }

  async followUntilStopped(search, options) {
    while (!options.signal.aborted) {
      const startedAt = performance.now();
      try {
        if (!document.hidden) await search.readArrivals(FOLLOW_LIMIT, options);
        replace(this.errorBox);
      } catch (error) {
        // Repeating a rejected request cannot help.
        if (options.signal.aborted || (error.status >= 400 && error.status < 500)) throw error;
        this.showError(error);
      }
      this.show();
      const pause = Math.max(FOLLOW_MS, (performance.now() - startedAt) * BACKOFF_FACTOR);
      await new Promise((resolve) => setTimeout(resolve, pause));
    }
  }

  showError({ message }) {
    if (this.errorBox.textContent !== message) replace(this.errorBox, h("p", { class: "error" }, message));
  }

  show() {
    const { search } = this;
    const isRunning = Boolean(this.running);
    const focused = document.activeElement;
    const isFollowing = isRunning && this.follow.checked && !search.hasMore;
    this.bar.hidden = !isRunning || isFollowing;
    setAttribute(
      this.bar,
      "value",
      search?.progress?.total ? search.progress.done / search.progress.total : null,
    );
    this.stopButton.hidden = !isRunning;
    this.moreButton.hidden = !search || isRunning || !(search.hasMore || this.isInterrupted);
    if (!search) {
      setText(this.note, "Enter a key to see what became of its messages, or show those of all keys.");
      replace(this.result);
      return;
    }
    setText(this.moreButton, this.isInterrupted ? "Continue" : search.moreText);
    setText(this.note, `${this.activity(isFollowing)} ${search.describe()}`.trim());
    if ([this.stopButton, this.moreButton].includes(focused) && focused.hidden) {
      const buttons = [this.stopButton, this.moreButton, this.inputs.key];
      buttons.find((element) => !element.hidden).focus({ preventScroll: true });
    }
    // Rendering the same messages again would close their details.
    if (this.rendered?.shown === search.shown && this.rendered.hasMore === search.hasMore) return;
    this.rendered = { shown: search.shown, hasMore: search.hasMore };
    replace(this.result, search.render());
  }

  activity(isFollowing) {
    if (isFollowing) return "Following.";
    if (this.running) return "Searching…";
    return this.isInterrupted ? "Stopped." : "";
  }
}
