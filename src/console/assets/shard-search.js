// Pages through the messages of one or all shards, merged by ID.

import { placeholder } from "./dom.js";
import { ApiError, get, monitoringPath } from "./api.js";
import { count, plural } from "./format.js";
import { compareIds } from "./model.js";
import { messageTable } from "./payloads.js";
import { queryOf } from "./urls.js";

/** @import { Bounds, ReadOptions, SearchRange } from "./search-range.js" */
/** @import { ShardMessage } from "./payloads.js" */

export class ShardSearch {
  /**
   * The unread part of each shard that has been read.
   * @type {Map<number, Bounds>}
   */
  #unread = new Map();
  /**
   * For each page up to the one shown, what was unread before it.
   * @type {Map<number, Bounds>[]}
   */
  #pageStarts = [];
  /**
   * The latest response, if a single shard is searched.
   * @type {Api.MessagesResponse | null}
   */
  #page = null;
  /**
   * Identifies the newest message in the range when the search began.
   * @type {string | null}
   */
  #newest = null;
  /** @type {ShardMessage[]} */
  shown = [];
  hasMore = true;
  moreText = "Next page";
  /** @type {{done: number, total: number} | null} */
  progress = null;

  /**
   * @param {GroupName} group
   * @param {{shard: number | null, order: Api.SortOrder, range: SearchRange}} query A null `shard` selects
   *   all.
   */
  constructor(group, { shard, order, range }) {
    this.group = group;
    this.shard = shard;
    this.order = order;
    this.range = range;
  }

  /**
   * Replaces `shown` with the next page. A failure skips no messages.
   * @param {number} limit
   * @param {ReadOptions} options
   */
  async readMore(limit, { signal, onProgress }) {
    const isFirstPage = !this.#unread.size;
    this.#newest ??= await this.#readNewest(signal);
    const shards = await this.#shardsWithMessages(signal);
    /** @type {ShardMessage[]} */
    let found = [];
    for (const [done, { shardIndex, id }] of shards.entries()) {
      // One message more than a page tells whether another page follows.
      const beyondPage = found[limit];
      if (this.order === "desc" && beyondPage && compareIds(id, beyondPage.id) < 0) break;
      this.progress = { done, total: shards.length };
      onProgress();
      const messages = await this.#read(shardIndex, this.#unreadOf(shardIndex), limit + 1, signal);
      found = this.#sorted([...found, ...messages]).slice(0, limit + 1);
    }
    // The coordinator caches the pages of a shard for a second, so they can lack the newest message.
    if (isFirstPage && this.order === "desc") this.#newest = found[0]?.id ?? "";
    this.progress = null;
    this.hasMore = found.length > limit;
    this.shown = found.slice(0, limit);
    this.#pageStarts.push(new Map(this.#unread));
    for (const { shardIndex, id } of this.shown) {
      this.#unread.set(shardIndex, { ...this.#unreadOf(shardIndex), [this.#startBound]: `(${id}` });
    }
  }

  get hasPrevious() {
    return this.#pageStarts.length > 1;
  }

  /** Makes `readMore` read the page before the one shown. */
  turnBack() {
    const [previous = new Map()] = this.#pageStarts.splice(-2);
    this.#unread = previous;
  }

  /**
   * Adds the messages that have arrived, and keeps the newest `limit`.
   * @param {number} limit
   * @param {ReadOptions} options
   */
  async readArrivals(limit, { signal }) {
    this.#newest ??= await this.#readNewest(signal);
    const unread = new Map(this.#unread);
    const found = [];
    for (const { shardIndex, id } of await this.#shardsWithMessages(signal)) {
      const bounds = this.#unreadOf(shardIndex);
      const afterLast = `(${id}`;
      if (bounds.from === afterLast) continue;
      found.push(...(await this.#read(shardIndex, { ...bounds, to: id }, limit, signal)));
      unread.set(shardIndex, { from: afterLast });
    }
    this.#unread = unread;
    this.hasMore = false;
    if (found.length) this.shown = this.#sorted([...this.shown, ...found]).slice(0, limit);
  }

  /**
   * Returns whether a new search would find other messages.
   * @param {AbortSignal} signal
   */
  async isOutdated(signal) {
    return (await this.#readNewest(signal)) !== this.#newest;
  }

  /**
   * The first call also checks and resolves the range.
   * @param {AbortSignal} signal
   */
  async #readNewest(signal) {
    const query = queryOf({ limit: 1, ...this.range.bounds });
    const endpoint =
      this.shard === null
        ? `${monitoringPath(this.group, "messages")}?${query}`
        : `${monitoringPath(this.group, "shards", this.shard, "messages")}?order=desc&${query}`;
    /** @type {Api.SearchResponse | Api.MessagesResponse} */
    const page = await get(endpoint, { signal });
    this.range.resolve(page);
    if ("streamKey" in page) this.#page = page;
    return page.messages[0]?.id ?? "";
  }

  /** The bound that moves as a shard is read. */
  get #startBound() {
    return this.order === "asc" ? "from" : "to";
  }

  /** @param {number} shardIndex */
  #unreadOf(shardIndex) {
    return this.#unread.get(shardIndex) ?? this.range.bounds;
  }

  /** @param {ShardMessage[]} messages */
  #sorted(messages) {
    const direction = this.order === "asc" ? 1 : -1;
    return messages.toSorted((one, other) => compareIds(one.id, other.id) * direction);
  }

  /**
   * Returns up to `limit` messages of a shard, in the order of the search.
   * @param {number} shardIndex
   * @param {Bounds} bounds
   * @param {number} limit
   * @param {AbortSignal} signal
   */
  async #read(shardIndex, bounds, limit, signal) {
    const endpoint = monitoringPath(this.group, "shards", shardIndex, "messages");
    /** @type {ShardMessage[]} */
    const found = [];
    try {
      for (let rest = bounds; found.length < limit;) {
        /** @type {Api.MessagesResponse} */
        const page = await get(`${endpoint}?${queryOf({ limit, order: this.order, ...rest })}`, { signal });
        const streamKey = this.shard === null ? page.streamKey : undefined;
        found.push(...page.messages.map((message) => ({ ...message, shardIndex, streamKey })));
        if (!page.next) break;
        rest = { ...rest, [this.#startBound]: page.next };
      }
    } catch (error) {
      // The offsets also list shards whose metadata Redis has lost, but their messages are not shown.
      if (!(error instanceof ApiError && error.code === "NOT_FOUND")) throw error;
    }
    return found;
  }

  /**
   * Returns the last message of each selected shard, newest first. That includes added and removed shards.
   * @param {AbortSignal} signal
   */
  async #shardsWithMessages(signal) {
    /** @type {Api.OffsetsResponse} */
    const { shards } = await get(monitoringPath(this.group, "offsets"), { signal });
    return shards
      .filter(({ shardIndex }) => this.shard === null || shardIndex === this.shard)
      .flatMap(({ shardIndex, lastId }) => (lastId ? [{ shardIndex, id: lastId }] : []))
      .sort((one, other) => compareIds(other.id, one.id));
  }

  describe() {
    if (this.progress) return `Read ${count(this.progress.done)} of ${plural(this.progress.total, "shard")}.`;
    return this.#page ? `Redis key ${this.#page.streamKey}.` : "";
  }

  render() {
    if (this.shown.length) return messageTable(this.group, "Messages", this.shown);
    return this.hasMore ? null : placeholder(this.#describeEmpty());
  }

  #describeEmpty() {
    const page = this.#page;
    if (page && !page.exists) return `The key ${page.streamKey} does not exist.`;
    if (page && page.keyType !== "stream") return `The key holds a ${page.keyType}, not a stream.`;
    return `No messages are stored${page ? " in this shard" : ""}${this.range.isLimited ? " for this range" : ""}.`;
  }
}
