// The audit log page.

import { h, badge, button, replace, table } from "./dom.js";
import { get } from "./api.js";
import { count, isKnown, time } from "./format.js";
import { PollStatus } from "./live.js";

const PAGE_SIZE = 50;
const KINDS = {
  DONE: "good",
  PLANNED: "",
  REFUSED: "bad",
  FAILED: "bad",
  UNKNOWN: "busy",
  UNANSWERED: "busy",
};
const REFRESH_MS = 5_000;

export class AuditPage {
  constructor() {
    this.title = "Audit";
    this.note = h("p", { class: "muted" });
    this.list = h("div");
    this.pager = h("div", { class: "pager" });
    this.listChoice = h(
      "select",
      { "aria-label": "Requests of" },
      h("option", { value: "operators" }, "Operators"),
      h("option", { value: "applications" }, "Applications and unauthenticated"),
    );
    this.listChoice.addEventListener("change", () => this.showNewest());
    this.element = h(
      "div",
      {},
      h("div", { class: "page-head" }, h("h1", {}, "Audit"), this.listChoice),
      this.note,
      this.list,
      this.pager,
    );
    this.pages = [null];
    this.polling = new PollStatus();
  }

  start() {
    this.load();
    this.timer = setInterval(() => !document.hidden && this.pages.length === 1 && this.load(), REFRESH_MS);
  }

  stop() {
    this.stopped = true;
    clearInterval(this.timer);
  }

  showNewest() {
    this.pages = [null];
    this.load();
  }

  path() {
    const before = this.pages[this.pages.length - 1];
    const newest = `monitoring/audit?list=${this.listChoice.value}&limit=${PAGE_SIZE}`;
    return before ? `${newest}&before=${before}` : newest;
  }

  async load() {
    const path = this.path();
    this.polling.started();
    try {
      const response = await get(path);
      this.polling.succeeded();
      // The user may have chosen another list or page meanwhile.
      if (!this.stopped && path === this.path()) this.show(response);
    } catch (error) {
      // Force the next successful load to replace the error.
      this.renderKey = null;
      this.polling.failed(error);
      replace(this.note, h("span", { class: "error", role: "alert" }, error.message));
    }
  }

  show(response) {
    const renderKey = JSON.stringify(response);
    if (renderKey === this.renderKey) return;
    this.renderKey = renderKey;
    replace(
      this.note,
      response.sink === "redis"
        ? "Entries of all instances, from Redis."
        : "Recent entries of this instance only; see the logs for the rest (audit.sink).",
    );
    const rows = response.entries.map((row) =>
      row.entry
        ? this.row(row.entry)
        : [row.id, "", "", h("span", { class: "error" }, `cannot be read: ${row.unreadable ?? ""}`), "", ""],
    );
    replace(
      this.list,
      rows.length
        ? table("Audit trail", ["Time", "User", "Action", "Reason", "Outcome", "Change"], rows, {
            class: "cards audit",
          })
        : h(
            "p",
            { class: "placeholder" },
            response.sink === "redis"
              ? "Nothing has been changed."
              : "Nothing has been changed through this instance.",
          ),
    );
    replace(this.pager, [
      button("Newest", () => this.showNewest(), {
        disabled: this.pages.length === 1,
        "data-key": "audit-newest",
      }),
      h("span", {}, `page ${count(this.pages.length)}`),
      button(
        "Older",
        () => {
          this.pages.push(response.next);
          this.load();
        },
        { disabled: !response.next, "data-key": "audit-older" },
      ),
    ]);
  }

  row(entry) {
    const user = entry.user ?? (entry.requestedBy ? null : "anonymous");
    return [
      time(entry.at),
      [
        user ? h("strong", { class: "name" }, user) : null,
        entry.requestedBy && entry.requestedBy !== entry.user
          ? h("small", {}, entry.user ? "for " : "", entry.requestedBy)
          : null,
        entry.address ? h("small", { class: "address" }, entry.address) : null,
      ],
      [
        h("strong", {}, entry.action.replaceAll("_", " ")),
        entry.dryRun ? [" ", badge("dry run")] : null,
        h("small", { class: "name path", title: `${entry.method} ${entry.path}` }, readable(entry.path)),
      ],
      entry.reason ?? h("span", { class: "muted" }, "none given"),
      [
        badge(entry.outcome, KINDS[entry.outcome]),
        entry.message ? h("small", { class: "why" }, entry.message) : null,
        h(
          "small",
          { title: `request ${entry.requestId}, instance ${entry.instanceId}` },
          entry.status ? `HTTP ${entry.status}` : "no response",
        ),
      ],
      [
        isKnown(entry.before) ? change("before", entry.before) : null,
        isKnown(entry.after) ? change("after", entry.after) : null,
      ],
    ];
  }

  tick() {}
}

function readable(path) {
  try {
    return decodeURIComponent(path.replace("/coord/v1/", ""));
  } catch {
    return path;
  }
}

function change(label, value) {
  const text = JSON.stringify(value);
  if (text.length <= 80) return h("small", {}, `${label} `, h("code", {}, text));
  return h("details", {}, h("summary", {}, label), h("code", {}, text));
}
