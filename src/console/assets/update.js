// Shows newer data without disturbing the user. Every screen refreshes through `update`.
//
// The screen renders its content afresh, and only the differences are applied, as in React's
// reconciliation. Elements stay, and with them the scroll position, the selection and the focus.
//
// - `data-key` names the subject of an element among its siblings, such as the message of a row.
// - `data-fixed` marks content that never changes for its subject, and may have state of its own.
//
// Unlike in React, the pointer matters too, so that a click cannot hit another row's button:
//
// - While it is in a list, the rows keep their order.
// - While it is on a control, the control stays there. A row that has ended stays too, disabled.

import { byId, copyHandlers, nodesOf } from "./dom.js";

/** A pager is left out, because the user expects it to move with the length of the page. */
const HOVERED_CONTROL = "main :is(button, td a, li a):hover:not(.pager *)";
/** The user or a timer sets these attributes, and rendering does not. */
const LIVE_ATTRIBUTES = ["open", "style"];

/**
 * Makes the children of `element` equal to `children`.
 * @param {Element} element
 * @param {Content[]} children
 */
export function update(element, ...children) {
  const control = document.querySelector(HOVERED_CONTROL);
  const restorePosition = control ? rememberPosition(control) : () => setRoom(0, 0);
  patchChildren(element, nodesOf(children), control);
  restorePosition();
}

/**
 * Only nodes with the same identity are turned into each other.
 * @param {Node} node
 */
function identity(node) {
  if (!(node instanceof Element)) return node.nodeName;
  const subject = node.getAttribute("data-key") ?? node.getAttribute("href") ?? node.getAttribute("class");
  return JSON.stringify([node.nodeName, subject, node.nodeName === "BUTTON" && node.textContent]);
}

/**
 * @param {Element} parent
 * @param {Node[]} rendered
 * @param {Element | null} control
 */
function patchChildren(parent, rendered, control) {
  /** @type {Node[]} */
  const current = [...parent.childNodes];
  /** @type {Map<string, Node[]>} */
  const unused = new Map();
  for (const node of current.toReversed()) {
    const name = identity(node);
    const alike = unused.get(name) ?? [];
    alike.push(node);
    unused.set(name, alike);
  }
  const wanted = rendered.map((node) => {
    const existing = unused.get(identity(node))?.pop();
    if (existing) patch(existing, node, control);
    return existing ?? node;
  });
  arrange(parent, parent.matches(":is(tbody, ul):hover") ? holdRows(current, wanted, control) : wanted);
}

/**
 * @param {Node} node
 * @param {Node} rendered
 * @param {Element | null} control
 */
function patch(node, rendered, control) {
  if (!(node instanceof Element && rendered instanceof Element)) {
    if (node.nodeValue !== rendered.nodeValue) node.nodeValue = rendered.nodeValue;
    return;
  }
  if (node.hasAttribute("data-fixed") && rendered.hasAttribute("data-fixed")) return;
  for (const name of node.getAttributeNames()) {
    if (!rendered.hasAttribute(name) && !LIVE_ATTRIBUTES.includes(name)) node.removeAttribute(name);
  }
  for (const { name, value } of rendered.attributes) {
    if (node.getAttribute(name) !== value) node.setAttribute(name, value);
  }
  copyHandlers(rendered, node);
  patchChildren(node, [...rendered.childNodes], control);
}

/**
 * Returns `wanted` with the remaining rows in their current order, and with the row of `control`.
 * @param {Node[]} current
 * @param {Node[]} wanted
 * @param {Element | null} control
 */
function holdRows(current, wanted, control) {
  const remaining = current.filter((row) => wanted.includes(row));
  const rows = wanted.map((row) => (current.includes(row) && remaining.shift()) || row);
  const hovered = current.find((row) => row.contains(control));
  if (hovered instanceof Element && !rows.includes(hovered)) {
    hovered.classList.add("ended");
    for (const button of hovered.querySelectorAll("button")) button.disabled = true;
    const following = current.slice(current.indexOf(hovered)).find((row) => rows.includes(row));
    rows.splice(following ? rows.indexOf(following) : rows.length, 0, hovered);
  }
  return rows;
}

/**
 * Makes `nodes` the children of `parent`.
 * @param {Element} parent
 * @param {Node[]} nodes
 */
function arrange(parent, nodes) {
  const kept = new Set(nodes);
  for (const node of [...parent.childNodes]) if (!kept.has(node)) node.remove();
  let next = parent.firstChild;
  for (const node of nodes) {
    // Moving a node would end its focus and selection, so the nodes before it make way.
    if (next !== node && node.parentNode === parent && isInUse(node)) {
      while (next && next !== node) {
        const passed = next;
        next = next.nextSibling;
        parent.append(passed);
      }
    }
    if (node === next) next = node.nextSibling;
    else parent.insertBefore(node, next);
  }
}

/** @param {Node} node */
function isInUse(node) {
  return node.contains(document.activeElement) || node.contains(getSelection()?.anchorNode ?? null);
}

/**
 * Returns a function that scrolls `control` back to where it is now.
 * @param {Element} control
 */
function rememberPosition(control) {
  const list = control.closest(".scroll, .problems");
  const top = () => control.getBoundingClientRect().top;
  const topInList = () => top() - (list?.getBoundingClientRect().top ?? 0);
  const before = { top: top(), topInList: topInList() };
  return () => {
    if (!control.getClientRects().length) return;
    list?.scrollBy(0, topInList() - before.topInList);
    if (Math.abs(top() - before.top) < 1) return;
    setRoom(0, 0);
    // The page may have to scroll beyond its start or its end, so it gets room there.
    const position = scrollY + top() - before.top;
    setRoom(Math.max(0, -position), position > 0 ? position + innerHeight : 0);
    scrollBy(0, top() - before.top);
  };
}

/**
 * @param {number} above The pixels above the content.
 * @param {number} height The page's least height.
 */
function setRoom(above, height) {
  byId("main").style.marginTop = above ? `${above}px` : "";
  document.body.style.minHeight = height ? `${height}px` : "";
}
