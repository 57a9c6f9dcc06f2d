// The audit log page.

import { h, badge, button, errorLine, placeholder, showStart, table } from "./dom.js";
import { get } from "./api.js";
import { count, isKnown, plural } from "./format.js";
import { Poller } from "./live.js";
import { time } from "./times.js";
import { update } from "./update.js";
import { queryOf } from "./urls.js";

const PAGE_SIZE = 50;
const REFRESH_MS = 5_000;
const COLUMNS = ["Time", "User", "Action", "Reason", "Outcome", "Change"];
/** @type {Record<Api.AuditOutcome, string>} */
const KINDS = {
  DONE: "good",
  UNCHANGED: "",
  INCOMPLETE: "busy",
  PLANNED: "",
  REFUSED: "bad",
  FAILED: "bad",
  UNKNOWN: "busy",
  UNANSWERED: "busy",
};

export class AuditPage {
  title = "Audit";
  #listChoice = h(
    "select",
    { "aria-label": "Requests of", on: { change: () => this.#turnTo([]) } },
    h("option", { value: "operators" }, "Operators"),
    h("option", { value: "applications" }, "Applications and unauthenticated"),
  );
  #dryRuns = h("input", { type: "checkbox", on: { change: () => this.#turnTo([]) } });
  #errorBox = h("div", { role: "alert" });
  #list = h("div");
  /**
   * For each page after the first, up to the one shown, the entry before it.
   * @type {string[]}
   */
  #pages = [];
  element = h(
    "div",
    {},
    h(
      "div",
      { class: "page-head" },
      h("h1", {}, "Audit"),
      h(
        "div",
        { class: "tools" },
        h("label", { class: "tools" }, this.#dryRuns, "Show dry runs"),
        this.#listChoice,
      ),
    ),
    this.#errorBox,
    this.#list,
  );
  poller = new Poller({
    refresh: (signal) => this.#refresh(signal),
    showError: (error) => update(this.#errorBox, errorLine(error)),
    pauseMs: () => REFRESH_MS,
  });

  start() {
    this.poller.start();
  }

  stop() {
    this.poller.stop();
  }

  /** @param {string[]} pages */
  #turnTo(pages) {
    this.#pages = pages;
    showStart(this.element);
    this.poller.requestRefresh();
  }

  /** @param {AbortSignal} signal */
  async #refresh(signal) {
    const pages = this.#pages;
    const dryRuns = this.#dryRuns.checked ? null : "false";
    const query = queryOf({ list: this.#listChoice.value, dryRuns, limit: PAGE_SIZE, before: pages.at(-1) });
    /** @type {Api.AuditResponse} */
    const response = await get(`monitoring/audit?${query}`, { signal });
    // The user may have chosen another list or page meanwhile.
    if (pages !== this.#pages) return;
    const { entries, next, sink, isFiltered, droppedRefusals } = response;
    const notes = [
      sink === "redis"
        ? "Entries of all instances, from Redis."
        : "Recent entries of this instance only; see the logs for the rest (audit.sink).",
      isFiltered && " You see only those of your streams.",
      dryRuns && " Dry runs are hidden.",
    ];
    const rows = entries.map((row) => ({ key: row.id, cells: cellsOf(row) }));
    update(this.#errorBox);
    update(
      this.#list,
      h("p", { class: "muted" }, notes),
      droppedRefusals ? h("p", { class: "warning" }, describeDropped(droppedRefusals)) : null,
      rows.length
        ? table("Audit trail", COLUMNS, rows, { class: "cards audit", "data-key": query })
        : placeholder(`No entries to show${next ? " on this page. Older pages may have some" : ""}.`),
      h(
        "div",
        { class: "pager" },
        button("Newest", () => this.#turnTo([]), { disabled: !pages.length }),
        button("Newer", () => this.#turnTo(pages.slice(0, -1)), { disabled: !pages.length }),
        button("Older", () => next && this.#turnTo([...pages, next]), { disabled: !next }),
        h("span", {}, `page ${count(pages.length + 1)}`),
      ),
    );
  }
}

/** @param {number} number */
function describeDropped(number) {
  return `${plural(number, "more refused request")} came too fast to be recorded.`;
}

/**
 * @param {Api.AuditRow} row
 * @returns {Content[]}
 */
function cellsOf({ id, entry, unreadable }) {
  if (!entry) return [id, "", "", h("span", { class: "error" }, `cannot be read: ${unreadable ?? ""}`)];
  const action = h("strong", {}, entry.action.replaceAll("_", " "));
  const outcome = badge(entry.outcome, KINDS[entry.outcome]);
  if (entry.action === "dropped_refusals") {
    const dropped = /** @type {{count: number}} */ (entry.after).count;
    return [time(entry.at), "", action, describeDropped(dropped), outcome];
  }
  const user = entry.user ?? (entry.requestedBy ? null : "anonymous");
  return [
    time(entry.at),
    [
      user && h("strong", { class: "name" }, user),
      entry.requestedBy &&
        entry.requestedBy !== entry.user &&
        h("small", {}, entry.user && "for ", entry.requestedBy),
      entry.address && h("small", { class: "address" }, entry.address),
    ],
    [
      action,
      entry.dryRun && [" ", badge("dry run")],
      h("small", { class: "name path", title: `${entry.method} ${entry.path}` }, readable(entry.path)),
    ],
    entry.reason ?? h("span", { class: "muted" }, "none given"),
    [
      outcome,
      entry.message && h("small", { class: "why" }, entry.message),
      h(
        "small",
        { title: `request ${entry.requestId}, instance ${entry.instanceId}` },
        entry.status ? `HTTP ${entry.status}` : "no response",
      ),
    ],
    [change("before", entry.before), change("after", entry.after)],
  ];
}

/** @param {string} path */
function readable(path) {
  try {
    return decodeURIComponent(path.replace("/coord/v1/", ""));
  } catch {
    return path;
  }
}

/**
 * @param {string} label
 * @param {unknown} value
 */
function change(label, value) {
  if (!isKnown(value)) return null;
  const text = JSON.stringify(value);
  if (text.length <= 80) return h("small", {}, `${label} `, h("code", {}, text));
  return h("details", {}, h("summary", {}, label), h("code", {}, text));
}
