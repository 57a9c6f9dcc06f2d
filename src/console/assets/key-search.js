// Finds the messages of one key, newest first, and shows what became of each in the group.

import { h, badge, isolated, placeholder, table } from "./dom.js";
import { get, monitoringPath } from "./api.js";
import { count, plural, shards } from "./format.js";
import { compareIds, idMillis, placeOf } from "./model.js";
import { errorText, fieldsOnRequest, preview, REST_IN_DEAD_LETTER } from "./payloads.js";
import { time } from "./times.js";
import { groupUrl, keyParameters, queryOf } from "./urls.js";

/** @import { Bounds, ReadOptions, SearchRange } from "./search-range.js" */
/** @typedef {Bounds & {cursor?: Maybe<string>}} Step */

/** The text and the colour. Redis does not record why a message was acknowledged, so that is not green. */
const STATES = {
  UNREAD: ["unread", "off"],
  PENDING: ["pending", "ongoing"],
  ACKNOWLEDGED: ["acknowledged", "off"],
  DEAD_LETTERED: ["dead-lettered", "bad"],
};
/** The most messages that one request for their states returns. */
const UPDATE_PAGE = 200;
const COLUMNS = [
  { name: "Time", class: "narrow" },
  { name: "Message", class: "narrow" },
  { name: "State", class: "state" },
  { name: "Fields", class: "rest" },
];

/**
 * A dead letter can still be redriven or purged.
 * @param {Api.KeyMessage} message
 */
function mayChange({ state }) {
  return state !== "ACKNOWLEDGED";
}

export class KeySearch {
  /**
   * Where the search for older messages continues.
   * @type {Maybe<string>}
   */
  #olderCursor = null;
  /**
   * The next request for new messages, once there has been a response.
   * @type {Step | null}
   */
  #newer = null;
  /** @type {Api.ShardSet} */
  #shards = [];
  /** @type {Api.KeyMessage[]} */
  shown = [];
  hasMore = true;
  moreText = "Show older";
  /** @type {{done: number, total: number} | null} */
  progress = null;

  /**
   * @param {GroupName} group
   * @param {Api.FieldText} key
   * @param {SearchRange} range
   */
  constructor(group, key, range) {
    this.group = group;
    this.key = key;
    this.range = range;
  }

  /**
   * Runs one bounded step of the coordinator's search.
   * @param {Step} step
   * @param {number} limit
   * @param {AbortSignal} signal
   * @returns {Promise<Api.SearchResponse>}
   */
  #step(step, limit, signal) {
    const query = queryOf({ ...keyParameters(this.key), limit, ...step });
    return get(`${monitoringPath(this.group, "messages")}?${query}`, { signal });
  }

  /**
   * Runs steps until they have found `limit` messages, or all.
   * @param {Step} start
   * @param {number} limit
   * @param {AbortSignal} signal
   */
  async #find(start, limit, signal) {
    const found = [];
    for (let step = start; ;) {
      const page = await this.#step(step, Math.min(limit - found.length, UPDATE_PAGE), signal);
      found.push(...page.messages);
      if (!page.next || found.length >= limit) return { found, follow: { ...start, cursor: page.follow } };
      step = { ...start, cursor: page.next };
    }
  }

  /**
   * Appends up to `limit` older messages to `shown`. After a failure, it continues where it was.
   * @param {number} limit
   * @param {ReadOptions} options
   */
  async readMore(limit, { signal, onProgress }) {
    const wanted = this.shown.length + limit;
    while (this.hasMore && this.shown.length < wanted) {
      const step = { ...this.range.bounds, cursor: this.#olderCursor };
      const page = await this.#step(step, wanted - this.shown.length, signal);
      this.range.resolve(page);
      if (page.messages.length) this.shown = [...this.shown, ...page.messages];
      this.#newer ??= { ...this.range.bounds, cursor: page.follow };
      this.#olderCursor = page.next;
      this.hasMore = Boolean(page.next);
      this.progress = { done: page.scanned, total: page.total };
      this.#shards = page.shards;
      onProgress();
    }
  }

  /**
   * Adds new messages, updates the others, and keeps the newest `limit`.
   * @param {number} limit
   * @param {ReadOptions} options
   */
  async readArrivals(limit, options) {
    if (this.hasMore || !this.#newer) {
      await this.readMore(limit - this.shown.length, options);
      this.hasMore = false;
      return;
    }
    await this.#updateStates(options.signal);
    const { found, follow } = await this.#find(this.#newer, limit, options.signal);
    this.#newer = follow;
    const places = new Set(found.map(placeOf));
    const older = this.shown.filter((message) => !places.has(placeOf(message)));
    if (found.length) this.shown = [...found, ...older].slice(0, limit);
  }

  /**
   * Updates the shown messages, and returns whether newer ones have arrived.
   * @param {AbortSignal} signal
   */
  async isOutdated(signal) {
    await this.#updateStates(signal);
    if (!this.#newer) return false;
    const { found, follow } = await this.#find(this.#newer, 1, signal);
    if (!found.length) this.#newer = follow;
    return found.length > 0;
  }

  /**
   * Reads the messages again whose state may change. Those that are gone are no longer shown.
   * @param {AbortSignal} signal
   */
  async #updateStates(signal) {
    const ids = this.shown
      .filter(mayChange)
      .map((message) => message.id)
      .sort(compareIds);
    if (!ids.length) return;
    const { found } = await this.#find({ from: ids[0], to: ids.at(-1) }, Infinity, signal);
    const current = new Map(found.map((message) => [placeOf(message), message]));
    this.shown = this.shown.flatMap((message) =>
      mayChange(message) ? (current.get(placeOf(message)) ?? []) : message,
    );
  }

  describe() {
    if (!this.progress) return "";
    const { done, total } = this.progress;
    const searched = done < total && this.#olderCursor ? `${count(done)} of ${count(total)}` : count(done);
    const where = this.#shards.length ? ` in ${shards(this.#shards)} and the dead letters` : "";
    return `Found ${plural(this.shown.length, "message")} among ${searched}${where}.`;
  }

  render() {
    if (!this.shown.length) {
      const where = this.range.isLimited ? "in this range" : "among those that are stored";
      const text = `No message with this key was found ${where}. Keys match exactly, and retention removes old messages.`;
      return this.hasMore ? null : placeholder(text);
    }
    const rows = this.shown.map((message) => ({
      key: placeOf(message),
      cells: [
        time(idMillis(message.id)),
        [h("span", { class: "name" }, message.id), h("small", {}, `shard ${message.shardIndex}`)],
        this.#stateCell(message),
        fieldsOnRequest(this.group, preview(message), message, this.#entryOf(message)),
      ],
    }));
    return table("Messages", COLUMNS, rows, { class: "cards key-messages" });
  }

  /**
   * The fields of a deleted message come from its dead letter.
   * @param {Api.KeyMessage} message
   */
  #entryOf({ streamKey, id, isDeleted, deadLetterId }) {
    const { stream, name } = this.group;
    if (isDeleted && deadLetterId) return { redisKey: `${stream}:${name}:dlq`, id: deadLetterId };
    return { redisKey: streamKey, id };
  }

  /** @param {Api.KeyMessage} message */
  #stateCell(message) {
    const { state, keyState, attempts, lastError, deadLetterId } = message;
    const [text, kind] = (state && STATES[state]) ?? [state ?? "unknown", ""];
    const facts = [keyState?.toLowerCase(), attempts ? plural(attempts, "attempt") : null].filter(Boolean);
    const deadLetters = groupUrl(this.group, "dead-letters", keyParameters(this.key));
    return [
      h(
        "span",
        {},
        badge(text, kind),
        " ",
        facts.join(", "),
        deadLetterId && [" · ", h("a", { href: deadLetters }, "dead letter")],
      ),
      lastError && h("div", {}, errorText(lastError, deadLetterId ? REST_IN_DEAD_LETTER : undefined)),
      notesOf(message).map((note) => h("small", {}, note)),
    ];
  }
}

/** @param {Api.KeyMessage} message */
function notesOf({ state, blockedBy, isSkipped, redrivenFrom, redrivenAs, onlyGroup, isDeleted }) {
  return [
    state === "ACKNOWLEDGED" && "handled, discarded, purged or passed over by a seek",
    blockedBy && `waits for ${blockedBy}`,
    isSkipped && "skipped, and not yet acknowledged",
    redrivenFrom && `redriven copy of ${placeOf(redrivenFrom)}`,
    redrivenAs && `redriven as ${placeOf(redrivenAs)}`,
    onlyGroup && ["only for the group ", isolated(onlyGroup)],
    isDeleted && "no longer in its shard",
  ].filter(Boolean);
}
