// The stream list, with dialogs for retention and stream deletion.

import { h, badge, button, escapeInvisible, isolated, replace, table } from "./dom.js";
import { get, path, post, remove } from "./api.js";
import { amount, bytes, count, duration, isKnown, plural, rate, shards } from "./format.js";
import { checkField, durationField, textField } from "./dialog.js";
import { confirmPlan, removeFromRedis } from "./actions.js";
import { createGroup, createStream } from "./create.js";
import { PollStatus } from "./live.js";
import { canWrite } from "./login.js";
import { groupUrl } from "./urls.js";

const PAGE_SIZE = 50;
const POLL_MS = 3_000;
const HOUR_MS = 3_600_000;
const CAUSES = {
  PENDING: "has not acknowledged",
  UNDELIVERED: "has not read",
  GROUP_MISSING: "is missing in Redis and would start at",
};
const cause = ({ reason, oldestId, overdueMs, seekTo }) =>
  seekTo
    ? `is seeking to ${seekTo}`
    : `${CAUSES[reason] ?? "needs"} message ${oldestId}, which left the window ${duration(overdueMs)} ago`;

export class StreamsPage {
  constructor({ session }) {
    this.title = "Streams";
    this.session = session;
    this.list = h("div");
    const create = button("Create stream", () => createStream({ session, onDone: () => this.refresh() }));
    this.element = h(
      "div",
      {},
      h("div", { class: "page-head" }, h("h1", {}, "Streams"), canWrite(session) ? create : null),
      this.list,
    );
    this.pages = [""];
    this.polling = new PollStatus();
  }

  start() {
    this.refresh();
  }

  async refresh() {
    const after = this.pages.at(-1);
    this.dueAt = Infinity;
    this.polling.started();
    const list = await get(`monitoring/streams?${new URLSearchParams({ limit: PAGE_SIZE, after })}`).catch(
      (error) => error,
    );
    this.dueAt = performance.now() + POLL_MS;
    if (list instanceof Error) this.polling.failed(list);
    else this.polling.succeeded();
    const renderKey = JSON.stringify([after, list, list.message]);
    if (after !== this.pages.at(-1) || renderKey === this.renderKey) return;
    this.renderKey = renderKey;
    if (list instanceof Error) replace(this.list, h("p", { class: "error", role: "alert" }, list.message));
    else this.show(list);
  }

  show({ streams, next }) {
    const turn = (pages) => {
      this.pages = pages;
      this.refresh();
    };
    replace(
      this.list,
      streams.length
        ? table(
            "Streams",
            [
              "Stream",
              ...["Messages", "Size", "Published", "Shards"].map((name) => ({ name, class: "right" })),
              "Groups",
              "Retention",
              "Actions",
            ],
            streams.map((stream) => this.row(stream)),
            { class: "cards streams" },
          )
        : h("p", { class: "placeholder" }, "No streams."),
      next || this.pages.length > 1
        ? h(
            "div",
            { class: "pager" },
            button("Previous", () => turn(this.pages.slice(0, -1)), {
              disabled: this.pages.length === 1,
              "data-key": "streams-previous",
            }),
            button("Next", () => turn([...this.pages, next]), {
              disabled: !next,
              "data-key": "streams-next",
            }),
          )
        : null,
    );
  }

  row(summary) {
    const { streamPrefix: stream, retentionWindowMs: windowMs, retentionIsDefault: isDefault } = summary;
    const context = { stream, windowMs, isDefault, session: this.session, onDone: () => this.refresh() };
    const action = (text, open, kind = "") =>
      button(text, () => open(context), { class: `small ${kind}`, "data-key": `${text}-${stream}` });
    return [
      [h("strong", { class: "name" }, stream), summary.deleting ? [" ", badge("deleting", "ongoing")] : null],
      amount(summary.length, { reason: "not sampled" }),
      isKnown(summary.memoryBytes)
        ? h("span", { class: "number rate" }, bytes(summary.memoryBytes))
        : amount(null),
      rate(summary.publishRate),
      count(summary.shardCount),
      summary.consumerGroups.map((name, at) => [
        at ? ", " : "",
        h(
          "a",
          { class: "name", href: groupUrl({ stream, name }), "data-key": `group-${stream}/${name}` },
          name,
        ),
      ]),
      windowMs === null
        ? summary.settingsAreUnreadable
          ? "unknown"
          : "off"
        : [
            isDefault ? `up to ${duration(windowMs)}` : duration(windowMs),
            summary.retentionHeldBy.map((holder) => heldBack(holder, context)),
          ],
      canWrite(this.session)
        ? h(
            "div",
            { class: "tools" },
            action("Add group", createGroup),
            action("Set retention", setRetention),
            action("Delete stream", removeStream, "danger-text"),
          )
        : null,
    ];
  }

  stop() {}

  /** Called once per second while the tab is visible. */
  tick() {
    if (performance.now() >= this.dueAt) this.refresh();
  }
}

function describeHolder(holder) {
  return [
    holder.unmanaged ? "The deleted or unmanaged group " : "Group ",
    isolated(holder.consumerGroup),
    ` holds back ${shards(holder.shards.map((item) => item.shardIndex))}: it ${cause(holder)}.`,
  ];
}

/** Renders a group that holds back retention, with a way to remove it if it has no page of its own. */
function heldBack(holder, { stream, session, onDone }) {
  if (!holder.unmanaged) return h("small", {}, describeHolder(holder));
  const group = { stream, name: holder.consumerGroup };
  const remove = button("Remove from Redis", () => removeFromRedis({ group, session, onDone }), {
    class: "small",
    "data-key": `remove-${stream}/${group.name}/${holder.reason}`,
  });
  return h("p", { class: "error" }, describeHolder(holder), " ", canWrite(session) ? remove : null);
}

function showRetention(result) {
  if (result.windowMs === null) return h("p", {}, "No messages are trimmed.");
  return [
    h(
      "p",
      {},
      `${result.trimmableIsAtLeast ? "At least " : ""}${plural(result.trimmable, "message")} can be trimmed now.`,
    ),
    result.heldBy.map((holder) => h("p", {}, describeHolder(holder))),
  ];
}

function setRetention({ stream, windowMs, isDefault, session, onDone }) {
  const hours = durationField(
    "Replay window in hours",
    windowMs,
    HOUR_MS,
    "Leave empty to turn retention off.",
  );
  const useDefault = checkField(
    "Use the default: up to 24 hours, and less while Redis is above 70% of maxmemory",
  );
  useDefault.input.checked = Boolean(isDefault);
  hours.input.addEventListener("input", () => (useDefault.input.checked = false));
  confirmPlan({
    title: ["Retention of ", isolated(stream)],
    text: "Messages that every group has acknowledged are trimmed once they are older than the window. Unread and pending messages are kept.",
    fields: [hours, useDefault],
    action: "Apply",
    session,
    onDone,
    show: showRetention,
    send: (body) =>
      post(`streams/${path(stream)}/retention`, {
        ...body,
        windowMs: useDefault.input.checked ? null : hours.value(),
        default: useDefault.input.checked,
      }),
  });
}

function removeStream({ stream, session, onDone }) {
  const name = textField(["Type the stream name, ", isolated(stream)], "", {
    required: true,
    spellcheck: "false",
  });
  const data = checkField("Also delete all messages and dead letters");
  const force = checkField(
    "Force deletion despite live members, a running resize, corrupt metadata or unmanaged readers",
  );
  confirmPlan({
    title: ["Delete the stream ", isolated(stream)],
    text: "All of its groups are deleted, and its producers and consumers stop.",
    fields: [name, data, force],
    action: "Delete",
    session,
    onDone,
    send: (body) => {
      if (escapeInvisible(name.input.value) !== escapeInvisible(stream))
        throw new Error("The name does not match the stream.");
      return remove(`streams/${path(stream)}`, {
        ...body,
        deleteData: data.input.checked,
        force: force.input.checked,
      });
    },
    show: (plan) => [
      h(
        "p",
        {},
        `${plural(plan.consumerGroups.length, "group")} with ${plural(plan.liveMembers, "live member")} would be deleted. `,
        plan.deleteData
          ? `${plural(plan.messages, "message")} and ${plural(plan.deadLetters, "dead letter")} would be deleted.`
          : plan.shardKeys
            ? `${plural(plan.messages, "message")} would be kept.`
            : "Any messages would be kept.",
      ),
      plan.unread.map((item) =>
        h(
          "p",
          {},
          isolated(item.consumerGroup),
          `: ${item.undeliveredIsAtLeast ? "at least " : ""}${count(item.undelivered)} undelivered, ${count(item.pending)} pending`,
        ),
      ),
    ],
  });
}
