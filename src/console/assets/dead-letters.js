// A group's dead letters: counts by error, then one line each. The URL holds the selection.

import { h, button, errorLine, isolated, pager, placeholder, replace, table } from "./dom.js";
import { adminPath, get, monitoringPath, post } from "./api.js";
import { confirmPlan } from "./changes.js";
import { FilterInput } from "./filter-input.js";
import { count, isKnown, plural } from "./format.js";
import { Throttle } from "./live.js";
import { canWrite } from "./login.js";
import { idMillis } from "./model.js";
import {
  cutNote,
  deadLetterKey,
  errorCounts,
  errorText,
  fieldsOnRequest,
  keyText,
  REST_IN_DEAD_LETTER,
} from "./payloads.js";
import { time } from "./times.js";
import { update } from "./update.js";
import { groupUrl, keyOf, keyParameters, queryOf, visit } from "./urls.js";
import { exactLine } from "./values.js";

const LIMIT = 50;
const ACTIONS = [
  {
    name: "Redrive",
    done: "redriven",
    text: "The messages return to the stream for this group.",
    destroys: false,
  },
  { name: "Purge", done: "purged", text: "The dead letters are deleted permanently.", destroys: true },
];
const COLUMNS = [
  { name: "Time", class: "narrow" },
  "Key",
  { name: "Attempts", class: "right narrow" },
  { name: "Error", class: "rest" },
  { name: "Actions", class: "narrow" },
];

/** @typedef {{key?: Api.FieldText, error?: string, exactError?: string, ids?: string[], all?: true}} Selection */

/** @param {Selection} selection */
function parametersOf({ key, error, exactError }) {
  return { ...keyParameters(key), error, exactError };
}

/** @param {Selection} selection */
function describeSelection({ key, error, exactError, ids }) {
  const parts = [
    ids && `Dead letter: ${ids.join(", ")}`,
    key && ["Key: ", keyText(key)],
    error && ["Error contains: ", errorText(error, REST_IN_DEAD_LETTER)],
    exactError && ["Error is: ", errorText(exactError, REST_IN_DEAD_LETTER)],
  ];
  return parts.filter(Boolean).map((part) => [h("br"), part]);
}

/**
 * @param {GroupContext} context
 * @param {typeof ACTIONS[number]} action
 * @param {Selection} selection
 */
function confirm(context, { name, done, text, destroys }, selection) {
  /**
   * @param {object} body
   * @returns {Promise<Api.DeadLetterResponse>}
   */
  const send = (body) =>
    post(adminPath(context.group, "dead-letters", name.toLowerCase()), { ...selection, ...body });
  confirmPlan(context, {
    title: [`${name} dead letters of `, isolated(context.group.name)],
    text: [text, describeSelection(selection)],
    action: name,
    plan: send,
    send,
    show: (plan) => [
      h(
        "p",
        {},
        `${plural(plan.count, "dead letter")} would be ${done} from `,
        isolated(plan.deadLetterKey),
        ".",
      ),
      errorCounts(plan.errors, plan.count, { rest: REST_IN_DEAD_LETTER }),
    ],
    canConfirm: (plan) => plan.count > 0,
    destroys: () => destroys,
    report: (result) => `${plural(result.count, "dead letter")} ${done}.`,
  });
}

export class DeadLetters {
  /** @type {FilterInput<Api.FieldText>} */
  #key = new FilterInput("dead-letters-key", "any");
  /** @type {FilterInput<string>} */
  #error = new FilterInput("dead-letters-error", "any");
  #errorBox = h("div", { role: "alert" });
  #heading = h("div", { class: "panel-head" });
  #counts = h("div");
  #list = h("div", { class: "dead-letter-list" });
  /** The counts are a scan of the dead letters. */
  #throttle = new Throttle((error) => {
    // A user who may not read dead letters may still redrive all of them.
    if (!this.#hasSummary) update(this.#heading, this.#selectionButtons());
    update(this.#errorBox, errorLine(error));
  });
  /**
   * Null while the list is closed.
   * @type {AbortController | null}
   */
  #abort = null;
  /** @type {Selection} */
  #selection = {};
  /**
   * For each page after the first, up to the one shown, the dead letter before it.
   * @type {string[]}
   */
  #pages = [];
  #hasSummary = false;

  /**
   * Without its form, it shows only what `open` is given.
   * @param {GroupName} group
   * @param {Api.SessionResponse} session
   */
  constructor(group, session, { hasForm = true } = {}) {
    /** @type {GroupContext} */
    this.context = { group, session, onDone: () => this.#abort && this.#reload() };
    const submit = (/** @type {Event} */ event) => {
      event.preventDefault();
      visit(this.#urlOf({ key: this.#key.value, error: this.#error.value }));
    };
    const form = h(
      "form",
      { class: "line", on: { submit } },
      h("label", {}, "Key ", this.#key.input),
      h("label", { class: "wide" }, "Error contains ", this.#error.input),
      h("button", { type: "submit", class: "main" }, "Show"),
    );
    const parts = [
      hasForm && form,
      this.#throttle.notice,
      this.#errorBox,
      this.#heading,
      this.#counts,
      this.#list,
    ];
    this.element = h("div", { class: "dead-letters" }, parts);
  }

  /** @param {Selection} selection */
  #urlOf(selection) {
    return groupUrl(this.context.group, "dead-letters", parametersOf(selection));
  }

  /**
   * Lists the dead letters that the URL's parameters select.
   * @param {UrlParameters} parameters
   */
  open(parameters) {
    const key = keyOf(parameters);
    const { error = "", exactError } = parameters;
    this.#key.value = key;
    this.#error.value = error;
    this.#selection = { ...(key && { key }), ...(error && { error }), ...(exactError && { exactError }) };
    this.#hasSummary = false;
    // The buttons of the previous selection must not stay under the new one.
    replace(this.#heading, placeholder("Loading…"));
    replace(this.#counts);
    this.#throttle.forgetAge();
    this.#turnTo([]);
  }

  close() {
    this.#abort?.abort();
    this.#abort = null;
  }

  /** Reloads the list if it is open and due. */
  refresh() {
    if (this.#abort) this.#throttle.runIfDue(() => this.#load());
  }

  #reload() {
    this.#throttle.run(() => this.#load());
  }

  /** @param {string[]} pages */
  #turnTo(pages) {
    this.#pages = pages;
    replace(this.#list);
    this.#reload();
  }

  async #load() {
    this.#abort?.abort();
    this.#abort = new AbortController();
    const { signal } = this.#abort;
    /**
     * @param {Maybe<string>} after
     * @returns {Promise<Api.DeadLetterList>}
     */
    const read = (after, limit = LIMIT) => {
      const query = queryOf({ limit, after, ...parametersOf(this.#selection) });
      return get(`${monitoringPath(this.context.group, "dead-letters")}?${query}`, { signal });
    };
    const after = this.#pages.at(-1);
    // Only the first page has the counts.
    let page = await read(null, after ? 1 : LIMIT);
    if (page.summary) this.#showSummary(page.summary);
    if (after) page = await read(after);
    while (!page.messages.length && page.next) page = await read(page.next);
    update(this.#errorBox);
    if (after && !page.messages.length) this.#turnTo(this.#pages.slice(0, -1));
    else this.#showPage(page);
  }

  get #isSelecting() {
    return Object.keys(this.#selection).length > 0;
  }

  /** @param {Api.DeadLetterSummary} summary */
  #showSummary({ count: total, isAtLeast, errors }) {
    this.#hasSummary = true;
    const mayHaveAny = total > 0 || isAtLeast;
    const number = `${isAtLeast ? "At least " : ""}${plural(total, "dead letter")}`;
    update(
      this.#heading,
      h(
        "p",
        {},
        h("strong", {}, mayHaveAny ? number : "No dead letters"),
        this.#isSelecting && [" selected. ", h("a", { href: this.#urlOf({}) }, "Show all")],
        describeSelection({ exactError: this.#selection.exactError }),
      ),
      mayHaveAny && this.#selectionButtons(),
    );
    update(
      this.#counts,
      errorCounts(errors, total, {
        rest: REST_IN_DEAD_LETTER,
        select: (exactError, text) => h("a", { href: this.#urlOf({ ...this.#selection, exactError }) }, text),
      }),
    );
  }

  /** @param {Api.DeadLetterList} page */
  #showPage({ deadLetterKey: redisKey, messages, next }) {
    const columns = canWrite(this.context.session) ? COLUMNS : COLUMNS.slice(0, -1);
    const rows = messages.map((message) => ({ key: message.id, cells: this.#cells(message, redisKey) }));
    update(
      this.#list,
      rows.length > 0 && table("Dead letters", columns, rows, { class: "cards" }),
      pager({
        previous: this.#pages.length ? () => this.#turnTo(this.#pages.slice(0, -1)) : null,
        next: next ? () => this.#turnTo([...this.#pages, next]) : null,
        text: `page ${count(this.#pages.length + 1)}, oldest first`,
      }),
    );
  }

  /**
   * @param {Api.DeadLetter} message
   * @param {string} redisKey
   */
  #cells(message, redisKey) {
    const { group } = this.context;
    const { id, attempts, error } = message;
    const summary = error ? [exactLine(error), cutNote(error, REST_IN_DEAD_LETTER)] : errorText(error);
    const intro = h("p", { class: "muted" }, `Dead letter ${id}`);
    return [
      time(idMillis(id)),
      deadLetterKey(message, group),
      isKnown(attempts) ? count(attempts) : h("span", { class: "muted" }, "-"),
      fieldsOnRequest(group, summary, message, { redisKey, id }, intro),
      h("span", { class: "row-actions" }, this.#buttons("", { ids: [id] }, "small")),
    ];
  }

  #selectionButtons() {
    const buttons = this.#isSelecting
      ? this.#buttons(" selected", this.#selection)
      : this.#buttons(" all", { all: true });
    return h("div", { class: "tools" }, buttons);
  }

  /**
   * @param {string} suffix
   * @param {Selection} selection
   */
  #buttons(suffix, selection, size = "") {
    if (!canWrite(this.context.session)) return null;
    return ACTIONS.map((action) =>
      button(action.name + suffix, () => confirm(this.context, action, selection), {
        class: `${size} ${action.destroys ? "danger-text" : ""}`,
      }),
    );
  }
}
