// Finds the messages of one key, newest first, and shows what became of each in the group.

import { h, badge, isolated, table } from "./dom.js";
import { get, monitoringPath } from "./api.js";
import { count, plural, shards, time } from "./format.js";
import { compareIds, idMillis } from "./model.js";
import { errorText, fieldsOnRequest, preview } from "./payloads.js";
import { groupUrl, keyParameters, queryOf } from "./urls.js";

const STATES = {
  UNREAD: ["unread", "off"],
  PENDING: ["pending", "ongoing"],
  ACKNOWLEDGED: ["acknowledged", "good"],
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

function placeOf({ shardIndex, id }) {
  return `${id} in shard ${shardIndex}`;
}

function isUnfinished({ state }) {
  return state === "UNREAD" || state === "PENDING";
}

export class KeySearch {
  constructor(group, { key, from, to }) {
    Object.assign(this, { group, key });
    /** The parameters of the next request for older messages. */
    this.older = { from, to };
    /** Those of the next request for new messages, once there has been a response. */
    this.newer = null;
    this.shown = [];
    this.hasMore = true;
    this.moreText = "Show older";
    this.progress = null;
    /** The rendered fields of each message, which stay open when its row is rendered again. */
    this.fields = new Map();
  }

  /** Runs one bounded step of the coordinator's search. */
  step(parameters, limit, signal) {
    const query = queryOf({ ...keyParameters(this.key), limit, ...parameters });
    return get(`${monitoringPath(this.group, "messages")}?${query}`, { signal });
  }

  /** Appends up to `limit` older messages to `shown`. After a failure, it continues where it was. */
  async readMore(limit, { signal, onProgress }) {
    const wanted = this.shown.length + limit;
    while (this.hasMore && this.shown.length < wanted) {
      const page = await this.step(this.older, wanted - this.shown.length, signal);
      if (page.messages.length) this.shown = [...this.shown, ...page.messages];
      this.newer ??= { ...this.older, cursor: page.follow };
      this.older = { ...this.older, cursor: page.next };
      this.hasMore = page.next !== null;
      this.progress = { done: page.scanned, total: page.total };
      this.shards = page.shards.map((shard) => shard.shardIndex);
      onProgress();
    }
  }

  /** Adds new messages, updates those that were unfinished, and keeps the newest `limit`. */
  async readArrivals(limit, options) {
    if (this.hasMore) {
      await this.readMore(limit - this.shown.length, options);
      this.hasMore = false;
      return;
    }
    const oldestUnfinished = this.shown.findLast(isUnfinished);
    const start = oldestUnfinished ? { from: oldestUnfinished.id } : this.newer;
    const found = [];
    let page = { next: start.cursor };
    do {
      page = await this.step({ ...start, cursor: page.next }, limit - found.length, options.signal);
      found.push(...page.messages);
    } while (page.next && found.length < limit);
    this.newer = { ...start, cursor: page.follow };

    const places = new Set(found.map(placeOf));
    const merged = [...found, ...this.shown.filter((message) => !places.has(placeOf(message)))].slice(
      0,
      limit,
    );
    this.replaceShown(merged);
  }

  /** Reads the unfinished messages again, and returns them. Those that are gone are no longer shown. */
  async updateUnfinished(signal) {
    const unfinished = this.shown.filter(isUnfinished);
    if (!unfinished.length) return [];
    const ids = unfinished.map((message) => message.id).sort(compareIds);
    const current = new Map(unfinished.map((message) => [placeOf(message), null]));
    let cursor;
    do {
      const page = await this.step({ from: ids[0], to: ids.at(-1), cursor }, UPDATE_PAGE, signal);
      for (const message of page.messages) {
        if (current.has(placeOf(message))) current.set(placeOf(message), message);
      }
      cursor = page.next;
    } while (cursor);
    const update = (message) => (current.has(placeOf(message)) ? current.get(placeOf(message)) : message);
    this.replaceShown(this.shown.map(update).filter(Boolean));
    return [...current.values()].filter(Boolean);
  }

  /** Keeps the same array if nothing has changed, so that it is not rendered again. */
  replaceShown(messages) {
    if (JSON.stringify(messages) !== JSON.stringify(this.shown)) this.shown = messages;
  }

  describe() {
    if (!this.progress) return "";
    const { done, total } = this.progress;
    const searched = done < total && this.older.cursor ? `${count(done)} of ${count(total)}` : count(done);
    const where = this.shards.length ? ` in ${shards(this.shards)} and the dead letters` : "";
    return `Found ${plural(this.shown.length, "message")} among ${searched}${where}.`;
  }

  render() {
    if (!this.shown.length) {
      const text = "No message has this key. Keys match exactly, and retention removes old messages.";
      return this.hasMore ? null : h("p", { class: "placeholder" }, text);
    }
    const fieldsOf = (message) =>
      this.fields.get(placeOf(message)) ?? fieldsOnRequest(this.group, preview(message), message);
    this.fields = new Map(this.shown.map((message) => [placeOf(message), fieldsOf(message)]));
    const rows = this.shown.map((message) => [
      time(idMillis(message.id)),
      [h("span", { class: "name" }, message.id), h("small", {}, `shard ${message.shardIndex}`)],
      this.stateCell(message),
      this.fields.get(placeOf(message)),
    ]);
    return table("Messages", COLUMNS, rows, { class: "cards key-messages" });
  }

  stateCell(message) {
    const { state, keyState, attempts, lastError, deadLetterId } = message;
    const [text, kind] = STATES[state] ?? [state, ""];
    const facts = [keyState?.toLowerCase(), attempts ? plural(attempts, "attempt") : null].filter(Boolean);
    const deadLetters = groupUrl(this.group, "dead-letters", keyParameters(this.key));
    return [
      h(
        "span",
        {},
        badge(text, kind),
        " ",
        facts.join(", "),
        deadLetterId ? [" · ", h("a", { href: deadLetters }, "dead letter")] : null,
      ),
      lastError ? h("div", {}, errorText(lastError)) : null,
      notesOf(message).map((note) => h("small", {}, note)),
    ];
  }
}

function notesOf({ blockedBy, isSkipped, redrivenFrom, redrivenAs, onlyGroup, isDeleted }) {
  return [
    blockedBy && `waits for ${blockedBy}`,
    isSkipped && "skipped, and not yet acknowledged",
    redrivenFrom && `redriven copy of ${placeOf(redrivenFrom)}`,
    redrivenAs && `redriven as ${placeOf(redrivenAs)}`,
    onlyGroup && ["handled only by the group ", isolated(onlyGroup)],
    isDeleted && "no longer in its shard",
  ].filter(Boolean);
}
