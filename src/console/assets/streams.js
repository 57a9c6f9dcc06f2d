// The list of streams, with their problems, their history and the memory of Redis.

import { h, badge, button, errorLine, pager, placeholder, table } from "./dom.js";
import { get, getTopGroups } from "./api.js";
import { createGroup, createStream } from "./create.js";
import { removeFromRedis, removeStream } from "./deletion.js";
import { amount, bytes, count, duration, isKnown, rate } from "./format.js";
import { Poller } from "./live.js";
import { canWrite } from "./login.js";
import { memoryPanel } from "./memory.js";
import { describeHolder, setRetention } from "./retention.js";
import { statusOf } from "./status.js";
import { time } from "./times.js";
import { update } from "./update.js";
import { groupUrl, queryOf } from "./urls.js";

const PAGE_SIZE = 50;
const POLL_MS = 3_000;
const BACKOFF_FACTOR = 5;
const COLUMNS = [
  "Stream",
  ...["Messages", "Size", "Published", "Shards"].map((name) => ({ name, class: "right" })),
  "Groups",
  "Retention",
  "Actions",
];

export class StreamsPage {
  title = "Streams";
  #errorBox = h("div", { role: "alert" });
  #memory = h("div", { class: "memory" });
  #list = h("div");
  /**
   * For each page after the first, up to the one shown, the stream before it.
   * @type {string[]}
   */
  #pages = [];
  poller = new Poller({
    refresh: (signal) => this.#refresh(signal),
    showError: (error) => update(this.#errorBox, errorLine(error)),
    pauseMs: (elapsedMs) => Math.max(POLL_MS, elapsedMs * BACKOFF_FACTOR),
  });

  /** @param {Api.SessionResponse} session */
  constructor(session) {
    /** @type {ChangeContext} */
    this.context = { session, onDone: () => this.poller.requestRefresh() };
    const create = canWrite(session) && button("Create stream", () => createStream(this.context));
    const head = h("div", { class: "page-head" }, h("h1", {}, "Streams"), create);
    this.element = h("div", {}, head, this.#errorBox, this.#memory, this.#list);
  }

  start() {
    this.poller.start();
  }

  stop() {
    this.poller.stop();
  }

  /** @param {string[]} pages */
  #turnTo(pages) {
    this.#pages = pages;
    this.poller.requestRefresh();
  }

  /** @param {AbortSignal} signal */
  async #refresh(signal) {
    const pages = this.#pages;
    /** @type {[Promise<Api.StreamList>, Promise<Api.Health>, Promise<Api.GroupList>]} */
    const reads = [
      get(`monitoring/streams?${queryOf({ limit: PAGE_SIZE, after: pages.at(-1) })}`, { signal }),
      get("monitoring/health", { signal }),
      getTopGroups("", signal),
    ];
    const [list, health, groups] = await Promise.all(reads);
    if (pages !== this.#pages) return;
    const { streams, next } = list;
    if (!streams.length && !next && pages.length) return this.#turnTo(pages.slice(0, -1));
    const { session } = this.context;
    const rows = streams.map((stream) => ({ key: stream.streamPrefix, cells: this.#cells(stream, groups) }));
    const scope = `${next ? " on this page" : ""}${session.authenticationRequired ? " that you may see" : ""}`;
    update(this.#errorBox);
    update(this.#memory, memoryPanel(health.memoryProblems ?? [], session, list.memory));
    update(
      this.#list,
      rows.length
        ? table("Streams", COLUMNS, rows, { class: "cards streams", "data-key": pages.length })
        : placeholder(`No streams${scope}.`),
      groups.omitted &&
        placeholder(
          `Only the ${count(groups.groups.length)} groups that most need attention show their status.`,
        ),
      pager({
        previous: pages.length ? () => this.#turnTo(pages.slice(0, -1)) : null,
        next: next ? () => this.#turnTo([...pages, next]) : null,
        text: `page ${count(pages.length + 1)}`,
      }),
    );
  }

  /**
   * @param {Api.StreamSummary} summary
   * @param {Api.GroupList} groups
   */
  #cells(summary, groups) {
    const { context } = this;
    const stream = summary.streamPrefix;
    return [
      [h("strong", { class: "name" }, stream), summary.deleting && [" ", badge("deleting", "ongoing")]],
      amount(summary.length, { reason: "not sampled" }),
      isKnown(summary.memoryBytes)
        ? h("span", { class: "number rate" }, bytes(summary.memoryBytes))
        : amount(null),
      rate(summary.publishRate),
      count(summary.shardCount),
      groupsCell(summary, groups),
      this.#retentionCell(summary),
      canWrite(context.session) &&
        h(
          "div",
          { class: "tools" },
          button("Add group", () => createGroup(context, stream), { class: "small" }),
          button("Set retention", () => setRetention(context, summary), { class: "small" }),
          button("Delete stream", () => removeStream(context, stream), { class: "small danger-text" }),
        ),
    ];
  }

  /** @param {Api.StreamSummary} summary */
  #retentionCell(summary) {
    if (summary.settingsAreUnreadable) return "unknown";
    const { streamPrefix, retentionWindowMs, retentionIsDefault, retentionHeldBy, historyFrom } = summary;
    const window = retentionIsDefault
      ? `up to ${duration(retentionWindowMs)}, less while memory is short`
      : duration(retentionWindowMs);
    return [
      isKnown(retentionWindowMs) ? window : "off",
      historyFrom && h("small", { class: "history-from" }, "History is complete since ", time(historyFrom)),
      retentionHeldBy?.map((holder) => this.#heldBack(holder, streamPrefix)),
    ];
  }

  /**
   * Renders a group that holds back retention, with a way to remove it if it has no page of its own.
   * @param {Api.RetentionHolder} holder
   * @param {string} stream
   */
  #heldBack(holder, stream) {
    if (!holder.unmanaged) return h("small", {}, describeHolder(holder));
    const group = { stream, name: holder.consumerGroup };
    const remove = button("Remove from Redis", () => removeFromRedis({ ...this.context, group }), {
      class: "small danger-text",
    });
    const properties = { class: "error", "data-key": `${group.name} ${holder.reason}` };
    return h("p", properties, describeHolder(holder), " ", canWrite(this.context.session) && remove);
  }
}

/**
 * Renders each group of a stream with its status.
 * @param {Api.StreamSummary} summary
 * @param {Api.GroupList} list The groups of all streams that most need attention.
 */
function groupsCell({ streamPrefix: stream, consumerGroups }, { groups, omitted }) {
  const own = groups.filter((group) => group.streamPrefix === stream);
  return consumerGroups.map((name) => {
    const group = own.find(({ consumerGroup }) => consumerGroup === name);
    const link = h("a", { class: "name", href: groupUrl({ stream, name }) }, name);
    return h(
      "p",
      { class: "stream-group", "data-key": name },
      link,
      " ",
      group ? statusOf(group) : !omitted && badge("no metadata", "bad"),
    );
  });
}
