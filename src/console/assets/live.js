// Polls the coordinator, and tracks the freshness of the data.

import { h, messageOf } from "./dom.js";
import { duration } from "./format.js";
import { update } from "./update.js";

/** A slower request counts as an outage. */
const SLOW_MS = 5_000;
const COSTLY_INTERVAL_MS = 2_000;
/** A costly read waits this multiple of its duration, so that it adds little load. */
const COSTLY_BACKOFF = 10;
/** Older data is not live, so no pause between reads is longer. */
const MAX_AGE_MS = 10_000;

/** Chooses the pauses between the reads of one view. */
export class Backoff {
  #previousMs = 0;

  /** @param {(costMs: number) => number} pauseMs The pause for reads that usually take this long. */
  constructor(pauseMs) {
    this.pauseMs = pauseMs;
  }

  /**
   * Returns the pause after a read of that duration.
   * @param {number} elapsedMs
   */
  after(elapsedMs) {
    // One slow reply says nothing about the cost of a read: the network may have delayed it.
    const costMs = Math.min(elapsedMs, this.#previousMs);
    this.#previousMs = elapsedMs;
    return Math.min(this.pauseMs(costMs), MAX_AGE_MS);
  }
}

/** Refreshes a page while it is visible. */
export class Poller {
  #abort = new AbortController();
  #succeededAt = Date.now();
  /** @type {number | null} */
  #startedAt = null;
  /** @type {string | null} */
  #failure = null;
  #isRequested = false;
  #wake = () => {};

  /**
   * @param {object} page
   * @param {(signal: AbortSignal) => Promise<void>} page.refresh Rejects if the page's data is stale.
   * @param {(error: unknown) => void} page.showError
   * @param {(costMs: number) => number} page.pauseMs See `Backoff`.
   */
  constructor(page) {
    this.page = page;
  }

  get signal() {
    return this.#abort.signal;
  }

  get outage() {
    const isSlow = this.#startedAt !== null && Date.now() - this.#startedAt > SLOW_MS;
    const reason = this.#failure ?? (isSlow ? "no response yet" : null);
    return reason ? { since: this.#succeededAt, reason } : null;
  }

  async start() {
    const backoff = new Backoff(this.page.pauseMs);
    while (!this.signal.aborted) {
      this.#isRequested = false;
      const startedAt = performance.now();
      if (!document.hidden) await this.#refresh();
      // A timeout does not indicate server load, so it does not extend the pause.
      const elapsedMs = this.#failure ? 0 : performance.now() - startedAt;
      if (!this.#isRequested) await this.#sleep(backoff.after(elapsedMs));
    }
  }

  stop() {
    this.#abort.abort();
    this.requestRefresh();
  }

  /** Ends the current or the next pause. */
  requestRefresh() {
    this.#isRequested = true;
    this.#wake();
  }

  async #refresh() {
    this.#startedAt = Date.now();
    try {
      await this.page.refresh(this.signal);
      this.#succeededAt = Date.now();
      this.#failure = null;
    } catch (error) {
      this.#failure = messageOf(error);
      if (!this.signal.aborted) this.page.showError(error);
    }
    this.#startedAt = null;
  }

  /**
   * @param {number} ms
   * @returns {Promise<void>}
   */
  #sleep(ms) {
    return new Promise((resolve) => {
      this.#wake = resolve;
      setTimeout(resolve, ms);
    });
  }
}

/** Returns whether a view on the screen says that it is old. */
export function showsOldView() {
  return [...document.querySelectorAll(".old-view")].some((notice) => notice.getClientRects().length > 0);
}

/** Repeats a costly read, such as one of every shard, less often than the rest of its page. */
export class Throttle {
  #backoff = new Backoff((costMs) => Math.max(COSTLY_INTERVAL_MS, costMs * COSTLY_BACKOFF));
  #dueAt = 0;
  /**
   * When the shown data arrived. Null while there is none.
   * @type {number | null}
   */
  #shownAt = null;
  /** Says when the view is older than its page. The view must show it. */
  notice = h("p", { class: "warning old-view" });

  /** @param {(error: unknown) => void} showError */
  constructor(showError) {
    this.showError = showError;
  }

  /** @param {() => Promise<void>} read */
  async runIfDue(read) {
    this.#showAge();
    if (performance.now() >= this.#dueAt) await this.run(read);
  }

  /** Call it when the view discards its data. */
  forgetAge() {
    this.#shownAt = null;
    this.#showAge();
  }

  #showAge() {
    const ageMs = this.#shownAt === null ? 0 : performance.now() - this.#shownAt;
    update(this.notice, ageMs > MAX_AGE_MS && `Out of date: this was read ${duration(ageMs)} ago.`);
  }

  /** @param {() => Promise<void>} read */
  async run(read) {
    const startedAt = performance.now();
    this.#dueAt = Infinity;
    try {
      await read();
      this.#shownAt = performance.now();
      this.#dueAt = this.#shownAt + this.#backoff.after(this.#shownAt - startedAt);
      this.#showAge();
    } catch (error) {
      this.#dueAt = performance.now() + COSTLY_INTERVAL_MS;
      if (!(error instanceof DOMException && error.name === "AbortError")) this.showError(error);
    }
  }
}
