// Polls the coordinator, and tracks the freshness of the data.

import { messageOf } from "./dom.js";

/** A slower request counts as an outage. */
const SLOW_MS = 5_000;
const COSTLY_INTERVAL_MS = 2_500;
/** A costly read waits this multiple of its last duration, so that it adds little load. */
const COSTLY_BACKOFF = 10;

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
   * @param {(elapsedMs: number) => number} page.pauseMs The pause after a refresh of that duration.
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
    while (!this.signal.aborted) {
      this.#isRequested = false;
      const startedAt = performance.now();
      if (!document.hidden) await this.#refresh();
      // A timeout does not indicate server load, so it does not extend the pause.
      const elapsedMs = this.#failure ? 0 : performance.now() - startedAt;
      if (!this.#isRequested) await this.#sleep(this.page.pauseMs(elapsedMs));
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

/** Repeats a costly read, such as one of every shard, less often than the rest of its page. */
export class Throttle {
  #dueAt = 0;

  /** @param {(error: unknown) => void} showError */
  constructor(showError) {
    this.showError = showError;
  }

  /** @param {() => Promise<void>} read */
  async runIfDue(read) {
    if (performance.now() >= this.#dueAt) await this.run(read);
  }

  /** @param {() => Promise<void>} read */
  async run(read) {
    const startedAt = performance.now();
    this.#dueAt = Infinity;
    try {
      await read();
      this.#dueAt =
        startedAt + Math.max(COSTLY_INTERVAL_MS, (performance.now() - startedAt) * COSTLY_BACKOFF);
    } catch (error) {
      this.#dueAt = performance.now() + COSTLY_INTERVAL_MS;
      if (!(error instanceof DOMException && error.name === "AbortError")) this.showError(error);
    }
  }
}
