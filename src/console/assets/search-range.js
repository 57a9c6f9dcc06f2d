// The range of a search. The coordinator resolves ages by the clock of Redis.

import { compareIds } from "./model.js";
import { millis, time } from "./times.js";

/** @typedef {{from?: string, to?: string}} Bounds As in `XRANGE`, a `(` before an ID excludes it. */
/** @typedef {{signal: AbortSignal, onProgress: () => void}} ReadOptions */

const ENTRY_ID = /^\(?\d+-\d+$/;

export class SearchRange {
  /** @type {{fromTime?: Maybe<string>, toTime?: Maybe<string>} | null} */
  #times = null;

  /** @param {Bounds} bounds As the user has typed them. */
  constructor(bounds) {
    this.bounds = bounds;
  }

  /**
   * Takes the times from the first response, so that an age means the same in later requests. Throws if the
   * range ends before it starts.
   * @param {{fromTime?: Maybe<string>, toTime?: Maybe<string>}} response
   */
  resolve({ fromTime, toTime }) {
    if (this.#times) return;
    const { from = "", to = "" } = this.bounds;
    const isReversed =
      ENTRY_ID.test(from) && ENTRY_ID.test(to)
        ? compareIds(from.replace("(", ""), to.replace("(", "")) > 0
        : (millis(fromTime) ?? -Infinity) > (millis(toTime) ?? Infinity);
    if (isReversed) throw new Error("Since is after Until, so no message can match. Swap the two.");
    this.#times = { fromTime, toTime };
    this.bounds = {
      from: ENTRY_ID.test(from) ? from : (fromTime ?? from),
      to: ENTRY_ID.test(to) ? to : (toTime ?? to),
    };
  }

  get isLimited() {
    return Boolean(this.bounds.from || this.bounds.to);
  }

  /** @returns {Content} */
  describe() {
    const { fromTime, toTime } = this.#times ?? {};
    if (!fromTime && !toTime) return null;
    return [" Range:", fromTime && [" since ", time(fromTime)], toTime && [" until ", time(toTime)], "."];
  }
}
