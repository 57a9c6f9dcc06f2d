// A paginated browser for the messages of one or all shards, with the filters of `rsc tail`.

import { h, button, replace, table } from "./dom.js";
import { get, monitoringPath } from "./api.js";
import { parseDuration, plural, time } from "./format.js";
import { indentJson } from "./json.js";
import { compareIds, idMillis } from "./model.js";

const LIMIT = 20;
const FOLLOW_MS = 1_000;
/** Following keeps this many of the newest messages on the page. */
const FOLLOW_LIMIT = 200;
const PREVIEW_LENGTH = 400;

function text(part) {
  if (typeof part === "string") return part;
  return `base64 ${part.base64}`;
}

/** Renders the start of a text, with a button that shows the rest. */
function shortened(full, className) {
  const isLong = full.length > PREVIEW_LENGTH;
  const element = h("span", { class: className }, isLong ? `${full.slice(0, PREVIEW_LENGTH)}…` : full);
  if (!isLong) return element;
  const more = button(
    `all ${full.length} characters`,
    () => {
      replace(element, full);
      more.remove();
    },
    { class: "small" },
  );
  return [element, " ", more];
}

/** Renders a field's value. JSON is indented, with a button that shows it as it is stored. */
function value(part) {
  if (typeof part !== "string") return shortened(text(part), "bytes");
  const indented = indentJson(part);
  if (indented === null || indented === part) return shortened(part, "");
  const content = h("span", {}, shortened(indented, "json"));
  let isRaw = false;
  const toggle = button(
    "raw",
    () => {
      isRaw = !isRaw;
      replace(toggle, isRaw ? "formatted" : "raw");
      replace(content, shortened(isRaw ? part : indented, "json"));
    },
    { class: "small" },
  );
  return [content, " ", toggle];
}

export function messageCells(message) {
  return [
    [
      h("span", { class: "name" }, message.id),
      message.streamKey ? h("small", { class: "name" }, " ", message.streamKey) : null,
    ],
    time(idMillis(message.id)),
    [
      h(
        "dl",
        { class: "fields" },
        message.fields.map(([name, content]) => [h("dt", {}, text(name)), h("dd", {}, value(content))]),
      ),
      "omittedBytes" in message
        ? h("p", { class: "muted" }, `Too large to show: ${plural(message.omittedBytes, "byte")} omitted.`)
        : null,
    ],
  ];
}

/** Converts an age such as `10m`, or a time, to milliseconds. The API checks any other text. */
function bound(input) {
  const age = parseDuration(input);
  if (age !== null) return String(Math.max(0, Date.now() - age));
  return /^\d{4}-\d\d-\d\d/.test(input) && Date.parse(input) >= 0 ? String(Date.parse(input)) : input;
}

/** Returns the bounds of a shard's unread part. As in `XRANGE`, a leading `(` excludes the ID. */
function rangeOf(search, shard) {
  return search.ranges.get(shard) ?? { from: search.from, to: search.to };
}

/** Moves each shard's range past the messages on the current page. */
function skipShown(search) {
  const start = search.order === "asc" ? "from" : "to";
  for (const { shard, id } of search.shown) {
    search.ranges.set(shard, { ...rangeOf(search, shard), [start]: `(${id}` });
  }
}

/** Explains an empty result. `page` is the last response if a single shard was searched. */
function describeEmpty(page) {
  if (!page || page.keyType === "stream") return "No messages.";
  if (!page.exists) return `The key ${page.streamKey} does not exist.`;
  return `The key holds a ${page.keyType}, not a stream.`;
}

export class Messages {
  constructor(group) {
    this.group = group;
    this.shard = h("input", { id: "messages-shard", type: "number", min: 0, step: 1, placeholder: "all" });
    this.order = h(
      "select",
      { id: "messages-order" },
      h("option", { value: "desc" }, "newest first"),
      h("option", { value: "asc" }, "oldest first"),
    );
    const input = (name, placeholder) =>
      h("input", { id: `messages-${name}`, type: "text", placeholder, autocomplete: "off" });
    this.since = input("since", "10m, a time or an id");
    this.until = input("until", "10m, a time or an id");
    this.key = input("key", "rsc-key");
    this.follow = h("input", { id: "messages-follow", type: "checkbox", on: { change: () => this.load() } });
    this.result = h(
      "div",
      { "aria-live": "polite" },
      h("p", { class: "placeholder" }, "Choose a shard, or show all of them."),
    );
    const form = h(
      "form",
      { class: "line" },
      h("label", {}, "Shard ", this.shard),
      h("label", {}, "Order ", this.order),
      h("label", {}, "Since ", this.since),
      h("label", {}, "Until ", this.until),
      h("label", {}, "Key ", this.key),
      h("label", {}, this.follow, " Follow"),
      h("button", { type: "submit" }, "Show"),
    );
    form.addEventListener("submit", (event) => {
      event.preventDefault();
      this.load();
    });
    this.element = h("div", {}, form, this.result);
  }

  open(shard) {
    this.shard.value = shard;
    this.since.value = this.until.value = "";
    this.load();
    this.element.scrollIntoView({ block: "nearest" });
    this.shard.focus({ preventScroll: true });
  }

  /** Starts a search with the form's values, which ends the previous one. */
  async load() {
    const follow = this.follow.checked;
    const search = {
      follow,
      shard: this.shard.value,
      order: follow ? "desc" : this.order.value,
      key: this.key.value,
      from: bound(this.since.value.trim()),
      to: follow ? "" : bound(this.until.value.trim()),
      ranges: new Map(),
      shown: [],
    };
    this.search = search;
    do {
      await this.nextPage(search);
      if (follow) await new Promise((resolve) => setTimeout(resolve, FOLLOW_MS));
    } while (follow && this.search === search && this.element.isConnected);
  }

  /** Returns up to `limit` messages of a shard from `range`, in the order of the search. */
  async read(search, shard, range, limit) {
    const found = [];
    for (let rest = range; rest && found.length < limit && this.search === search;) {
      const query = Object.entries({ limit, order: search.order, key: search.key, ...rest }).filter(
        ([, item]) => item,
      );
      const page = await get(
        `${monitoringPath(this.group, "shards", shard, "messages")}?${new URLSearchParams(query)}`,
      ).catch((error) => {
        // The offsets also list shards whose metadata Redis has lost, but their messages are not shown.
        if (error.code !== "NOT_FOUND" || search.shard) throw error;
      });
      if (!page) break;
      found.push(
        ...page.messages.map((message) => ({
          ...message,
          shard,
          streamKey: search.shard ? null : page.streamKey,
        })),
      );
      search.page = page;
      rest = page.next && { ...rest, [search.order === "asc" ? "from" : "to"]: page.next };
    }
    return found;
  }

  /** Shows the next page of `search`, or in follow mode the messages that have arrived since. */
  async nextPage(search) {
    // Work on a copy, so that a failed request does not skip messages.
    const ranges = new Map(search.ranges);
    let found;
    try {
      found = search.follow ? await this.readArrivals(search, ranges) : await this.readPage(search);
    } catch (error) {
      search.isCurrent = false;
      if (this.search === search) {
        replace(this.result, h("p", { class: "error", role: "alert" }, error.message));
      }
      return;
    }
    if (this.search !== search) return;
    if (search.follow && search.isCurrent && !found.length) return;

    const messages = search.follow ? [...search.shown, ...found] : found;
    const direction = search.order === "asc" ? 1 : -1;
    messages.sort((one, other) => compareIds(one.id, other.id) * direction);
    search.shown = messages.slice(0, search.follow ? FOLLOW_LIMIT : LIMIT);
    search.ranges = ranges;
    search.isCurrent = true;
    if (!search.follow) skipShown(search);
    this.show(search, !search.follow && messages.length > LIMIT);
  }

  /** Reads one message more than a page from each shard, to tell whether another page follows. */
  async readPage(search) {
    const shards = search.shard ? [{ shardIndex: search.shard }] : await this.shardsWithMessages(search);
    const found = [];
    for (const { shardIndex } of shards) {
      found.push(...(await this.read(search, shardIndex, rangeOf(search, shardIndex), LIMIT + 1)));
    }
    return found;
  }

  /** Reads each shard up to its last ID, and advances `ranges` past that ID. */
  async readArrivals(search, ranges) {
    const found = [];
    for (const { shardIndex, lastId } of await this.shardsWithMessages(search)) {
      const range = rangeOf(search, shardIndex);
      const afterLast = `(${lastId}`;
      if (range.from === afterLast) continue;
      found.push(...(await this.read(search, shardIndex, { ...range, to: lastId }, FOLLOW_LIMIT)));
      ranges.set(shardIndex, { from: afterLast });
    }
    return found;
  }

  /** Returns the selected shards that have messages. The offsets list added and removed shards too. */
  async shardsWithMessages(search) {
    const { shards } = await get(monitoringPath(this.group, "offsets"));
    const isSelected = (shard) => !search.shard || shard.shardIndex === Number(search.shard);
    return shards.filter((shard) => shard.lastId && isSelected(shard));
  }

  show(search, hasMore) {
    const page = search.shard ? search.page : null;
    replace(
      this.result,
      page ? h("p", { class: "muted" }, "key ", h("span", { class: "name" }, page.streamKey)) : null,
      search.shown.length
        ? table("Messages", ["Id", "Time", "Fields"], search.shown.map(messageCells), {
            class: "cards messages",
          })
        : h("p", { class: "placeholder" }, describeEmpty(page)),
      hasMore
        ? h(
            "div",
            { class: "pager" },
            button("Next page", () => this.nextPage(search), { "data-key": "messages-next" }),
          )
        : null,
    );
  }
}
