// The stream list, with dialogs for retention and stream deletion.

import { h, badge, button, escapeInvisible, isolated, replace, table } from "./dom.js";
import { get, path, post, remove } from "./api.js";
import { count, duration, plural, shards } from "./format.js";
import { checkField, field, textField } from "./dialog.js";
import { confirmPlan } from "./actions.js";
import { switchMode } from "./ordering.js";
import { canWrite } from "./login.js";

const PAGE_SIZE = 50;
const HOUR_MS = 3_600_000;
const CAUSES = {
  PENDING: "has not acknowledged",
  UNDELIVERED: "has not read",
  GROUP_MISSING: "is missing in Redis and would start at",
};
const cause = ({ reason, oldestId, seekTo }) =>
  seekTo ? `is seeking to ${seekTo}` : `${CAUSES[reason] ?? "needs"} message ${oldestId}`;

export class StreamsPage {
  constructor({ session }) {
    this.title = "Streams";
    this.session = session;
    this.list = h("div");
    this.element = h("div", {}, h("div", { class: "page-head" }, h("h1", {}, "Streams")), this.list);
    this.pages = [""];
  }

  async start() {
    try {
      this.show(
        await get(
          `monitoring/streams?${new URLSearchParams({ limit: PAGE_SIZE, after: this.pages.at(-1) })}`,
        ),
      );
    } catch (error) {
      replace(this.list, h("p", { class: "error", role: "alert" }, error.message));
    }
  }

  show({ streams, next }) {
    const turn = (pages) => {
      this.pages = pages;
      this.start();
    };
    replace(
      this.list,
      streams.length
        ? table(
            "Streams",
            ["Stream", "Shards", "Mode", "Groups", "Retention", "Actions"],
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

  row({ streamPrefix: stream, shardCount, ordered, consumerGroups, retentionWindowMs: windowMs, deleting }) {
    const context = { stream, windowMs, ordered, session: this.session, onDone: () => this.start() };
    const status = h("div", { "aria-live": "polite" });
    const explain = () =>
      get(`streams/${path(stream)}/retention`)
        .then(showRetention, (error) => h("p", { class: "error" }, error.message))
        .then((content) => replace(status, content));
    return [
      [h("strong", { class: "name" }, stream), deleting ? [" ", badge("deleting", "busy")] : null],
      count(shardCount),
      ordered === null ? "unknown" : ordered ? "ordered" : "unordered",
      consumerGroups.map((name, at) => [
        at ? ", " : "",
        h("a", { class: "name", href: `#/group/${path(stream, name)}` }, name),
      ]),
      windowMs === null
        ? "off"
        : [duration(windowMs), " ", button("Status", explain, { class: "small" }), status],
      canWrite(this.session)
        ? [
            button("Set retention", () => setRetention(context), { class: "small" }),
            " ",
            ordered === null
              ? null
              : [button("Switch mode", () => switchMode(context), { class: "small" }), " "],
            button("Delete stream", () => removeStream(context), { class: "small danger-text" }),
          ]
        : null,
    ];
  }

  stop() {}

  tick() {}

  event() {}
}

function showRetention(result) {
  if (result.windowMs === null) return h("p", {}, "No messages are trimmed.");
  return [
    h(
      "p",
      {},
      `${result.trimmableIsAtLeast ? "At least " : ""}${plural(result.trimmable, "message")} can be trimmed now.`,
    ),
    result.heldBy.map((holder) =>
      h(
        "p",
        {},
        "Group ",
        isolated(holder.consumerGroup),
        ` holds back ${shards(holder.shards.map((item) => item.shardIndex))}: it ${cause(holder)}.`,
      ),
    ),
  ];
}

function setRetention({ stream, windowMs, session, onDone }) {
  const hours = field(
    "Replay window in hours",
    (id) =>
      h("input", {
        id,
        type: "number",
        min: 0,
        step: "any",
        value: windowMs === null ? "" : windowMs / HOUR_MS,
      }),
    "Leave empty to turn retention off.",
  );
  confirmPlan({
    title: ["Retention of ", isolated(stream)],
    text: "Messages that every group has acknowledged are trimmed once they are older than the window. Unread and pending messages are kept.",
    fields: [hours],
    action: "Apply",
    session,
    onDone,
    show: showRetention,
    send: (body) =>
      post(`streams/${path(stream)}/retention`, {
        ...body,
        windowMs: hours.input.value === "" ? null : Math.round(hours.input.value * HOUR_MS),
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
