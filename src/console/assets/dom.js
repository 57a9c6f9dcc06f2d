// DOM helpers. Strings are always inserted as text, with invisible characters escaped.

const SVG = "http://www.w3.org/2000/svg";

/** The characters that the CLI escapes, except line breaks and tabs. */
const INVISIBLE =
  // eslint-disable-next-line no-control-regex
  /[\u{0}-\u{8}\u{b}\u{c}\u{e}-\u{1f}\u{7f}-\u{9f}\u{ad}\u{61c}\u{180e}\u{200b}-\u{200f}\u{2028}-\u{202e}\u{2060}-\u{2069}\u{feff}\u{fff9}-\u{fffb}\u{e0000}-\u{e007f}]/gu;
const TEXT_ATTRIBUTES = ["title", "aria-label", "placeholder"];

/** Escapes control, bidirectional and zero-width characters as `\u{202e}`. */
export function escapeInvisible(text) {
  return String(text).replace(INVISIBLE, (item) => `\\u{${item.codePointAt(0).toString(16)}}`);
}

/** Wraps a name so that right-to-left text cannot reorder the surrounding sentence. */
export function isolated(text) {
  return h("bdi", {}, text);
}

/** Sets properties and appends children. Nested arrays are flattened; null and false are skipped. */
function fill(element, properties, children) {
  for (const [name, value] of Object.entries(properties || {})) {
    if (value === null || value === undefined || value === false) continue;
    if (name === "on")
      for (const [event, handler] of Object.entries(value)) element.addEventListener(event, handler);
    else setAttribute(element, name, value === true ? "" : value);
  }
  append(element, children);
  return element;
}

function append(element, children) {
  for (const child of children.flat(Infinity)) {
    if (child === null || child === undefined || child === false) continue;
    element.append(child instanceof Node ? child : document.createTextNode(escapeInvisible(child)));
  }
}

/** Creates an HTML element: `h("td", {class: "x"}, "text")`. */
export function h(name, properties, ...children) {
  return fill(document.createElement(name), properties, children);
}

export function svg(name, properties, ...children) {
  return fill(document.createElementNS(SVG, name), properties, children);
}

/** Replaces the children, restoring focus to the element with the same `data-key`. */
export function replace(element, ...children) {
  const focused = element.contains(document.activeElement)
    ? document.activeElement.closest("[data-key]")
    : null;
  const key = focused && focused.dataset.key;
  element.replaceChildren();
  append(element, children);
  if (key) element.querySelector(`[data-key="${CSS.escape(key)}"]`)?.focus({ preventScroll: true });
}

/** Sets the text if it has changed. */
export function setText(element, text) {
  const shown = escapeInvisible(text);
  if (element.textContent !== shown) element.textContent = shown;
}

export function setAttribute(element, name, value) {
  if (value === null || value === undefined) element.removeAttribute(name);
  else {
    const shown = TEXT_ATTRIBUTES.includes(name) ? escapeInvisible(value) : String(value);
    if (element.getAttribute(name) !== shown) element.setAttribute(name, shown);
  }
}

export function button(text, onClick, properties) {
  return h("button", { type: "button", ...properties, on: { click: onClick } }, text);
}

/**
 * Creates a table. Each row is an array of cells or `{cells, class, key}`.
 * Cells carry their column name for the card layout on narrow screens.
 */
export function table(caption, columns, rows, properties) {
  const head = columns.map((column) =>
    h(
      "th",
      { scope: "col", class: column.class, role: "columnheader", "aria-sort": column.sort },
      column.head ?? column.name ?? column,
    ),
  );
  const body = rows.map((row) => {
    const cells = Array.isArray(row) ? row : row.cells;
    return h(
      "tr",
      { class: row.class, role: "row", "data-row": row.key },
      cells.map((cell, at) =>
        h(
          "td",
          { "data-label": columns[at].name ?? columns[at], class: columns[at].class, role: "cell" },
          cell,
        ),
      ),
    );
  });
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

export function badge(text, kind) {
  return h("span", { class: `badge ${kind || ""}` }, text);
}

/** Creates one entry of a `<dl class="facts">`. */
export function fact(name, value) {
  return h("div", {}, h("dt", {}, name), h("dd", {}, value));
}

/** Creates a titled panel, with optional `tools` next to the title. */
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
