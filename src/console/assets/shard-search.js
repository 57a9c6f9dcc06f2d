// Pages through the messages of one or all shards, merged by ID.

import { h } from "./dom.js";
import { get, monitoringPath } from "./api.js";
import { count, plural } from "./format.js";
import { compareIds } from "./model.js";
import { messageTable } from "./payloads.js";
import { queryOf } from "./urls.js";

/** Explains an empty result. `page` is the last response if a single shard was searched. */
function describeEmpty(page) {
  if (!page || page.keyType === "stream") return "No messages.";
  if (!page.exists) return `The key ${page.streamKey} does not exist.`;
  return `The key holds a ${page.keyType}, not a stream.`;
}

export class ShardSearch {
  /** An empty `shard` selects all. As in `XRANGE`, a `(` before `from` or `to` excludes the ID. */
  constructor(group, { shard, order, from, to }) {
    Object.assign(this, { group, shard, order });
    this.range = { from, to };
    /** The unread part of each shard that has been read. */
    this.ranges = new Map();
    this.shown = [];
    this.hasMore = true;
    this.moreText = "Next page";
    this.progress = null;
  }

  /** Replaces `shown` with the next page. A failure skips no messages. */
  async readMore(limit, { signal, onProgress }) {
    const shards = this.shard ? [{ shardIndex: this.shard }] : await this.shardsWithMessages(signal);
    const found = [];
    for (const [done, { shardIndex }] of shards.entries()) {
      this.progress = { done, total: shards.length };
      onProgress();
      // One message more than a page tells whether another page follows.
      found.push(...(await this.read(shardIndex, this.rangeOf(shardIndex), limit + 1, signal)));
    }
    this.progress = null;
    this.hasMore = found.length > limit;
    this.shown = this.sorted(found).slice(0, limit);
    for (const { shard, id } of this.shown) {
      this.ranges.set(shard, { ...this.rangeOf(shard), [this.startBound]: `(${id}` });
    }
  }

  /** Adds the messages that have arrived since the last call, and keeps the newest `limit`. */
  async readArrivals(limit, { signal }) {
    const ranges = new Map(this.ranges);
    const found = [];
    for (const { shardIndex, lastId } of await this.shardsWithMessages(signal)) {
      const range = this.rangeOf(shardIndex);
      const afterLast = `(${lastId}`;
      if (range.from === afterLast) continue;
      found.push(...(await this.read(shardIndex, { ...range, to: lastId }, limit, signal)));
      ranges.set(shardIndex, { from: afterLast });
    }
    this.ranges = ranges;
    this.hasMore = false;
    if (found.length) this.shown = this.sorted([...this.shown, ...found]).slice(0, limit);
  }

  /** The bound that moves as a shard is read. */
  get startBound() {
    return this.order === "asc" ? "from" : "to";
  }

  rangeOf(shard) {
    return this.ranges.get(shard) ?? this.range;
  }

  sorted(messages) {
    const direction = this.order === "asc" ? 1 : -1;
    return messages.toSorted((one, other) => compareIds(one.id, other.id) * direction);
  }

  /** Returns up to `limit` messages of a shard from `range`, in the order of the search. */
  async read(shard, range, limit, signal) {
    const endpoint = monitoringPath(this.group, "shards", shard, "messages");
    const found = [];
    for (let rest = range; rest && found.length < limit;) {
      const query = queryOf({ limit, order: this.order, ...rest });
      const page = await get(`${endpoint}?${query}`, { signal }).catch((error) => {
        // The offsets also list shards whose metadata Redis has lost, but their messages are not shown.
        if (error.code !== "NOT_FOUND" || this.shard) throw error;
      });
      if (!page) break;
      const streamKey = this.shard ? null : page.streamKey;
      found.push(...page.messages.map((message) => ({ ...message, shard, streamKey })));
      if (this.shard) this.page = page;
      rest = page.next && { ...rest, [this.startBound]: page.next };
    }
    return found;
  }

  /** Returns the selected shards that have messages. The offsets list added and removed shards too. */
  async shardsWithMessages(signal) {
    const { shards } = await get(monitoringPath(this.group, "offsets"), { signal });
    const isSelected = (shard) => !this.shard || shard.shardIndex === Number(this.shard);
    return shards.filter((shard) => shard.lastId && isSelected(shard));
  }

  describe() {
    if (this.progress) return `Read ${count(this.progress.done)} of ${plural(this.progress.total, "shard")}.`;
    return this.page ? `Redis key ${this.page.streamKey}` : "";
  }

  render() {
    if (this.shown.length) return messageTable(this.group, "Messages", this.shown);
    return this.hasMore ? null : h("p", { class: "placeholder" }, describeEmpty(this.page));
  }
}
