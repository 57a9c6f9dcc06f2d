// Tracks the freshness of polled data and subscribes to group events.
// The stream is parsed manually because `EventSource` cannot send an Authorization header.

import { headers, responseError, url, ApiError } from "./api.js";
import { observeStoreTime } from "./clock.js";
import { idMillis } from "./model.js";

/** The server sends a keep-alive comment every 15 s. */
const IDLE_TIMEOUT_MS = 35_000;
/** A slower request counts as an outage. */
const SLOW_MS = 5_000;
const MIN_BACKOFF_MS = 500;
const MAX_BACKOFF_MS = 5_000;

/** Detects failing polls. The event stream cannot, since it stays open during a Redis outage. */
export class PollStatus {
  last = Date.now();
  startedAt = null;
  failure = null;

  /** `{since, reason}` during an outage, otherwise null. */
  get outage() {
    if (this.failure) return { since: this.last, reason: this.failure };
    return this.startedAt !== null && Date.now() - this.startedAt > SLOW_MS
      ? { since: this.last, reason: "no response yet" }
      : null;
  }

  started() {
    this.startedAt = Date.now();
  }

  succeeded() {
    this.last = Date.now();
    this.startedAt = this.failure = null;
  }

  failed(error) {
    this.startedAt = null;
    this.failure = error.message;
  }
}

/** Reconnects and calls `onEvent({id, data})` and `onState({live, since, reason})` until stopped. */
export class EventStream {
  constructor({ onEvent, onState, onUnauthorized }) {
    this.handlers = { onEvent, onState, onUnauthorized };
    this.last = null;
    this.state = { live: false, since: Date.now(), reason: "" };
    this.backoff = MIN_BACKOFF_MS;
    this.stopped = false;
    this.wake = null;
    addEventListener("online", () => this.wake?.());
    this.run();
  }

  stop() {
    this.stopped = true;
    this.abort?.abort();
    this.wake?.();
  }

  /** Closes the connection of a hidden tab, because browsers limit connections per host. */
  suspend() {
    this.suspended = true;
    this.abort?.abort();
  }

  resume() {
    if (!this.suspended) return;
    this.suspended = false;
    this.wake?.();
  }

  async run() {
    while (!this.stopped) {
      const reason = await this.listen();
      if (this.stopped) return;
      this.set(false, this.suspended ? "the tab was hidden" : reason);
      await new Promise((resolve) => {
        this.wake = resolve;
        if (!this.suspended) setTimeout(resolve, this.backoff);
      });
      this.backoff = Math.min(this.backoff * 2, MAX_BACKOFF_MS);
    }
  }

  set(live, reason) {
    const since = live === this.state.live ? this.state.since : Date.now();
    this.state = { live, since, reason };
    this.handlers.onState(this.state);
  }

  /** Reads events until the stream ends and returns the reason. */
  async listen() {
    this.abort = new AbortController();
    let watchdog = null;
    const resetWatchdog = () => {
      clearTimeout(watchdog);
      watchdog = setTimeout(() => this.abort.abort(), IDLE_TIMEOUT_MS);
    };
    resetWatchdog();
    try {
      const extra = this.last ? { "last-event-id": this.last } : {};
      const response = await fetch(url("monitoring/events"), {
        headers: { ...headers(), ...extra, accept: "text/event-stream" },
        cache: "no-store",
        credentials: "omit",
        signal: this.abort.signal,
      });
      if (response.status === 401) {
        this.stopped = true;
        this.handlers.onUnauthorized();
        return "login required";
      }
      if (!response.ok) throw await responseError(response, "GET");
      const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
      let text = "";
      for (;;) {
        const { value, done } = await reader.read();
        if (done) return "the coordinator ended the stream";
        resetWatchdog();
        if (!this.state.live) {
          this.backoff = MIN_BACKOFF_MS;
          this.set(true, "");
        }
        text = this.dispatch(text + value);
      }
    } catch (error) {
      if (error instanceof ApiError) return error.message;
      return error.name === "AbortError" ? "the event stream timed out" : "the coordinator is unreachable";
    } finally {
      clearTimeout(watchdog);
    }
  }

  /** Dispatches all complete events in `text` and returns the remainder. */
  dispatch(text) {
    const blocks = text.split("\n\n");
    const rest = blocks.pop();
    for (const block of blocks) {
      const fields = {};
      for (const line of block.split("\n")) {
        const at = line.indexOf(":");
        if (at > 0) fields[line.slice(0, at)] = line.slice(at + 1).trimStart();
      }
      if (fields.id) {
        this.last = fields.id;
        observeStoreTime(idMillis(fields.id));
      }
      if (!fields.data) continue;
      try {
        this.handlers.onEvent({ id: fields.id, data: JSON.parse(fields.data) });
      } catch (error) {
        console.error("failed to handle an event", error);
      }
    }
    return rest;
  }
}
