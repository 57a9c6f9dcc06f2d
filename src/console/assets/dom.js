// DOM helpers. Strings are always inserted as text, with invisible characters escaped.

import { escapeInvisible } from "./invisible.js";

const SVG = "http://www.w3.org/2000/svg";
const TEXT_ATTRIBUTES = ["title", "aria-label", "placeholder"];

/**
 * Handlers are looked up at each event, so that `update` can exchange them.
 * @type {WeakMap<Element, Handlers>}
 */
const handlersOf = new WeakMap();

/**
 * @this {Element}
 * @param {Event} event
 */
function dispatch(event) {
  handlersOf.get(this)?.[event.type]?.(event);
}

/**
 * @param {Element} element
 * @param {Handlers} handlers
 */
function setHandlers(element, handlers) {
  handlersOf.set(element, handlers);
  for (const type of Object.keys(handlers)) element.addEventListener(type, dispatch);
}

/**
 * @param {Element} from
 * @param {Element} to
 */
export function copyHandlers(from, to) {
  setHandlers(to, handlersOf.get(from) ?? {});
}

/**
 * Wraps a name so that right-to-left text cannot reorder the surrounding sentence.
 * @param {Content} text
 */
export function isolated(text) {
  return h("bdi", {}, text);
}

/**
 * @param {Content} content
 * @returns {Node[]}
 */
export function nodesOf(content) {
  if (Array.isArray(content)) return content.flatMap(nodesOf);
  if (!content) return [];
  return [content instanceof Node ? content : document.createTextNode(escapeInvisible(content))];
}

/**
 * @template {Element} E
 * @param {E} element
 * @param {Properties} properties
 * @param {Content} children
 */
function fill(element, properties, children) {
  for (const [name, value] of Object.entries(properties)) {
    if (value === null || value === undefined || value === false) continue;
    if (typeof value === "object") setHandlers(element, value);
    else setAttribute(element, name, value === true ? "" : value);
  }
  for (const node of nodesOf(children)) element.append(node);
  return element;
}

/**
 * Creates an HTML element: `h("td", {class: "x"}, "text")`.
 * @template {keyof HTMLElementTagNameMap} Name
 * @param {Name} name
 * @param {Properties} properties
 * @param {Content[]} children
 */
export function h(name, properties = {}, ...children) {
  return fill(document.createElement(name), properties, children);
}

/**
 * @param {string} name
 * @param {Properties} properties
 * @param {Content[]} children
 */
export function svg(name, properties, ...children) {
  return fill(document.createElementNS(SVG, name), properties, children);
}

/**
 * Discards the children for new ones. To show newer data of the same thing, use `update`.
 * @param {Element} element
 * @param {Content[]} children
 */
export function replace(element, ...children) {
  element.replaceChildren(...nodesOf(children));
}

/**
 * Sets the text if it has changed.
 * @param {Element} element
 * @param {string} text
 */
export function setText(element, text) {
  const shown = escapeInvisible(text);
  if (element.textContent !== shown) element.textContent = shown;
}

/**
 * @param {Element} element
 * @param {string} name
 * @param {Maybe<string | number>} value
 */
export function setAttribute(element, name, value) {
  if (value === null || value === undefined) element.removeAttribute(name);
  else {
    const shown = TEXT_ATTRIBUTES.includes(name) ? escapeInvisible(String(value)) : String(value);
    if (element.getAttribute(name) !== shown) element.setAttribute(name, shown);
  }
}

/**
 * @param {Content} text
 * @param {(event: Event) => unknown} onClick
 * @param {Properties} [properties]
 */
export function button(text, onClick, properties) {
  return h("button", { type: "button", ...properties, on: { click: onClick } }, text);
}

/** @typedef {{name: string, head?: Content, class?: Maybe<string>, sort?: Maybe<string>}} Column */
/** @typedef {{key: string | number, cells: Content[], class?: string}} Row `key` names the row's subject. */

/**
 * Creates a table. Cells carry their column name for the card layout on narrow screens.
 * @param {string} caption
 * @param {(string | Column)[]} columns
 * @param {Row[]} rows
 * @param {Properties} [properties]
 */
export function table(caption, columns, rows, properties) {
  const described = columns.map((column) => (typeof column === "string" ? { name: column } : column));
  const head = described.map((column) =>
    h(
      "th",
      { scope: "col", class: column.class, role: "columnheader", "aria-sort": column.sort },
      column.head ?? column.name,
    ),
  );
  const body = rows.map((row) =>
    h(
      "tr",
      { class: row.class, role: "row", "data-key": row.key },
      described.map((column, at) =>
        h("td", { "data-label": column.name, class: column.class, role: "cell" }, row.cells[at]),
      ),
    ),
  );
  return h(
    "div",
    { class: "scroll" },
    h(
      "table",
      { role: "table", ...properties },
      h("caption", { class: "sr-only" }, caption),
      h("thead", { role: "rowgroup" }, h("tr", { role: "row" }, head)),
      h("tbody", { role: "rowgroup" }, body),
    ),
  );
}

/**
 * Scrolls up to the start of a list whose page has been turned. It never scrolls down.
 * @param {Element} list
 */
export function showStart(list) {
  const headerHeight = document.querySelector(".top")?.getBoundingClientRect().bottom ?? 0;
  scrollBy(0, Math.min(0, list.getBoundingClientRect().top - headerHeight));
}

/**
 * Creates the buttons that turn the pages of the list in their parent. A missing function disables its button.
 * @param {{previous: Maybe<() => void>, next: Maybe<() => void>, text?: string}} pages
 */
export function pager({ previous, next, text }) {
  if (!previous && !next) return null;
  /** @param {Maybe<() => void>} turn */
  const onClick = (turn) => (/** @type {Event} */ event) => {
    const list = event.target instanceof Element && event.target.closest(".pager")?.parentElement;
    turn?.();
    if (list) showStart(list);
  };
  return h(
    "div",
    { class: "pager" },
    button("Previous", onClick(previous), { disabled: !previous }),
    button("Next", onClick(next), { disabled: !next }),
    h("span", {}, text),
  );
}

/**
 * @param {Content} text
 * @param {string} [kind]
 */
export function badge(text, kind = "") {
  return h("span", { class: `badge ${kind}` }, text);
}

/**
 * Creates one entry of a `<dl class="facts">`.
 * @param {string} name
 * @param {Content} value
 */
export function fact(name, value) {
  return h("div", { "data-key": name }, h("dt", {}, name), h("dd", {}, value));
}

/** @param {Content[]} text */
export function placeholder(...text) {
  return h("p", { class: "placeholder" }, text);
}

/** @param {unknown} error */
export function messageOf(error) {
  return error instanceof Error ? error.message : String(error);
}

/** @param {unknown} error */
export function errorLine(error) {
  return h("p", { class: "error" }, messageOf(error));
}

/**
 * Creates a titled panel, with optional `tools` next to the title.
 * @param {string} title
 * @param {Content} content
 * @param {Content} [tools]
 * @param {Properties} [properties]
 */
export function panel(title, content, tools, properties) {
  const id = `panel-${title.toLowerCase().replace(/[^a-z]+/g, "-")}`;
  return h(
    "section",
    { class: "panel", "aria-labelledby": id, ...properties },
    h(
      "div",
      { class: "panel-head" },
      h("h2", { id }, title),
      tools ? h("div", { class: "tools" }, tools) : null,
    ),
    content,
  );
}

/**
 * Returns an element of index.html.
 * @param {string} id
 */
export function byId(id) {
  const element = document.getElementById(id);
  if (!element) throw new Error(`the page has no element ${id}`);
  return element;
}
