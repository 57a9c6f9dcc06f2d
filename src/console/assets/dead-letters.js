// A group's dead letters: counts by error, then one line each. The URL holds the selection.

import { h, button, isolated, replace, table } from "./dom.js";
import { adminPath, get, monitoringPath, post } from "./api.js";
import { count, isKnown, plural, time } from "./format.js";
import { confirmPlan, warnings } from "./actions.js";
import { canWrite } from "./login.js";
import { idMillis } from "./model.js";
import { deadLetterKey, errorCounts, errorText, fieldsOnRequest, keyText } from "./payloads.js";
import { groupUrl, keyOf, keyParameters, queryOf, visit } from "./urls.js";

const LIMIT = 50;
const ACTIONS = [
  {
    name: "Redrive",
    done: "redriven",
    text: "The messages return to the stream for this group.",
  },
  { name: "Purge", done: "purged", text: "The dead letters are deleted permanently." },
];
const COLUMNS = [
  { name: "Time", class: "narrow" },
  "Key",
  { name: "Attempts", class: "right narrow" },
  { name: "Error", class: "rest" },
  { name: "Actions", class: "narrow" },
];

function parametersOf({ key, error }) {
  return { ...keyParameters(key), error };
}

function describeSelection({ key, error, ids }) {
  const parts = [
    ids && `Dead letter: ${ids.join(", ")}`,
    key && ["Key: ", keyText(key)],
    error && ["Error contains: ", errorText(error)],
  ];
  return parts.filter(Boolean).map((part) => [h("br", {}), part]);
}

function describePlan(plan, done) {
  return [
    h(
      "p",
      {},
      `${plural(plan.count, "dead letter")} would be ${done} from `,
      isolated(plan.deadLetterKey),
      ".",
    ),
    warnings(plan),
    errorCounts(plan.errors, plan.count),
  ];
}

export class DeadLetters {
  /** Without its form, it shows only what `open` is given. */
  constructor(group, session, { hasForm = true } = {}) {
    this.group = group;
    this.session = session;
    const input = (name, placeholder) =>
      h("input", { id: `dead-letters-${name}`, type: "text", placeholder, autocomplete: "off" });
    this.key = input("key", "any");
    this.error = input("error", "any");
    const submit = (event) => {
      event.preventDefault();
      visit(this.urlOf({ key: this.key.value, error: this.error.value }));
    };
    this.outcome = h("div", { class: "outcome", role: "status" });
    this.heading = h("div", { class: "panel-head" });
    this.counts = h("div");
    this.list = h("div", { class: "dead-letter-list" });
    const form = h(
      "form",
      { class: "line", on: { submit } },
      h("label", {}, "Key ", this.key),
      h("label", { class: "wide" }, "Error contains ", this.error),
      h("button", { type: "submit", class: "main" }, "Show"),
    );
    this.element = h(
      "div",
      { class: "dead-letters" },
      hasForm ? form : null,
      this.outcome,
      this.heading,
      this.counts,
      this.list,
    );
  }

  urlOf(selection) {
    return groupUrl(this.group, "dead-letters", parametersOf(selection));
  }

  /** Lists the dead letters that the URL's parameters select. */
  open(parameters) {
    const key = keyOf(parameters);
    const { error = "" } = parameters;
    this.key.value = key.base64 ? "" : key;
    this.error.value = error;
    this.selection = { ...(key && { key }), ...(error && { error }) };
    replace(this.outcome);
    this.load();
  }

  stop() {
    this.abort?.abort();
  }

  /** Shows the page after the dead letter `after`, or else the counts and the first page. */
  async load(after) {
    this.stop();
    this.abort = new AbortController();
    const { signal } = this.abort;
    if (!after) {
      // The buttons of the previous selection must not stay under the new one.
      replace(this.heading, h("p", { class: "placeholder" }, "Loading…"));
      replace(this.counts);
      replace(this.list);
    }
    const endpoint = monitoringPath(this.group, "dead-letters");
    try {
      let page = { next: after };
      do {
        const query = queryOf({ limit: LIMIT, after: page.next, ...parametersOf(this.selection) });
        page = await get(`${endpoint}?${query}`, { signal });
        if (page.summary) this.showSummary(page.summary);
      } while (!page.messages.length && page.next);
      this.showPage(page);
    } catch (error) {
      if (signal.aborted) return;
      // A user who may not read dead letters may still redrive all of them.
      if (!after) replace(this.heading, h("div", { class: "tools" }, this.selectionButtons()));
      replace(this.list, h("p", { class: "error", role: "alert" }, error.message));
    }
  }

  get isSelecting() {
    return Object.keys(this.selection).length > 0;
  }

  showSummary({ count: total, isAtLeast, errors }) {
    const number = `${isAtLeast ? "At least " : ""}${plural(total, "dead letter")}`;
    replace(
      this.heading,
      h(
        "p",
        {},
        h("strong", {}, total || isAtLeast ? number : "No dead letters"),
        this.isSelecting ? [" selected. ", h("a", { href: this.urlOf({}) }, "Show all")] : null,
      ),
      total || isAtLeast ? h("div", { class: "tools" }, this.selectionButtons()) : null,
    );
    const urlOfError = (error) => this.urlOf({ ...this.selection, error });
    replace(this.counts, errorCounts(errors, total, urlOfError));
  }

  showPage({ messages, next }) {
    const columns = canWrite(this.session) ? COLUMNS : COLUMNS.slice(0, -1);
    const rows = messages.map((message) => this.cells(message).slice(0, columns.length));
    const nextButton = button("Next page", () => this.load(next), { "data-key": "dead-letters-next" });
    replace(
      this.list,
      rows.length ? table("Dead letters", columns, rows, { class: "cards" }) : null,
      h("div", { class: "pager" }, next ? nextButton : null),
    );
  }

  cells(message) {
    const { id, attempts, error } = message;
    const intro = h("p", { class: "muted" }, `Dead letter ${id}`);
    return [
      time(idMillis(id)),
      deadLetterKey(message, this.group),
      isKnown(attempts) ? count(attempts) : h("span", { class: "muted" }, "-"),
      fieldsOnRequest(this.group, errorText(error), message, intro),
      h("span", { class: "row-actions" }, this.buttons("", { ids: [id] }, { class: "small" })),
    ];
  }

  selectionButtons() {
    return this.isSelecting ? this.buttons(" selected", this.selection) : this.buttons(" all", { all: true });
  }

  buttons(suffix, selection, properties) {
    if (!canWrite(this.session)) return null;
    return ACTIONS.map((action) =>
      button(action.name + suffix, () => this.confirm(action, selection), properties),
    );
  }

  confirm({ name, done, text }, selection) {
    confirmPlan({
      title: [`${name} dead letters of `, isolated(this.group.name)],
      text: [text, describeSelection(selection)],
      fields: [],
      action: name,
      session: this.session,
      send: (body) =>
        post(adminPath(this.group, "dead-letters", name.toLowerCase()), { ...body, ...selection }),
      show: (plan) => describePlan(plan, done),
      isEmpty: (plan) => plan.count === 0,
      onDone: (result) => {
        replace(
          this.outcome,
          h("p", {}, `${plural(result.count, "dead letter")} ${done}.`),
          warnings(result),
        );
        this.load();
      },
    });
  }
}
