// Tracks the freshness of polled data.

/** A slower request counts as an outage. */
const SLOW_MS = 5_000;

/** Detects failing polls. */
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
