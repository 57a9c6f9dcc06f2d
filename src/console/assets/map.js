// The shard map: one element per shard, or a single canvas for large groups.

import { h, button, isolated, setText, setAttribute } from "./dom.js";
import { storeNow } from "./clock.js";
import { amount, count, duration, plural } from "./format.js";
import { CAUSES, COLOURS, lagText, problemLabel, STATES } from "./model.js";
import { countdown } from "./times.js";
import { update } from "./update.js";

/** @import { GroupModel, MemberTags, Shard } from "./model.js" */
/** @typedef {Record<"element" | "index" | "tag" | "note" | "age", HTMLElement> & {shown: string}} Cell */

const MAX_CELLS = 400;

/**
 * Formats a shard's tooltip.
 * @param {Shard} shard
 */
function describe(shard) {
  return [
    `shard ${shard.index}: ${STATES[shard.state]}`,
    shard.holder && `owner: ${shard.holder}`,
    shard.target !== shard.holder && `target: ${shard.target ?? "none"}`,
    shard.heldFor && `${shard.state === "HELD" ? "shard hold for" : "long job of"}: ${shard.heldFor}`,
    note(shard),
    shard.sample?.backlog && `lag ${lagText(shard.sample.backlog)}`,
    shard.until !== null &&
      `${shard.state === "PAUSED" ? "resumes in" : "free in at most"} ${duration(shard.until - storeNow())}`,
  ]
    .filter(Boolean)
    .join(", ");
}

export class ShardMap {
  /** @type {Shard[]} */
  shards = [];
  /** @type {Map<number, Cell>} */
  cells = new Map();
  /** @type {number | null} */
  selected = null;
  canvasLayout = { size: 1, columns: 1 };

  /**
   * @param {MemberTags} tags
   * @param {(shardIndex: number) => void} onOpen
   */
  constructor(tags, onOpen) {
    this.tags = tags;
    this.onOpen = onOpen;
    this.grid = h("div", { class: "cells", role: "listbox", "aria-label": "Shards", tabindex: "0" });
    this.canvas = h("canvas", { class: "picture", role: "img", tabindex: "0", hidden: true });
    this.legend = h("ul", { class: "legend" });
    this.detail = h("div", { class: "detail" });
    this.element = h("div", { class: "map" }, this.grid, this.canvas, this.legend, this.detail);
    this.grid.addEventListener("click", (event) => {
      const cell = event.target instanceof Element && event.target.closest("[data-shard]");
      if (cell) this.toggleSelection(Number(cell.getAttribute("data-shard")));
    });
    this.canvas.addEventListener("click", (event) => {
      const { size, columns } = this.canvasLayout;
      const at = Math.floor(event.offsetY / size) * columns + Math.floor(event.offsetX / size);
      const shard = this.shards[at];
      if (shard) this.toggleSelection(shard.index);
    });
    this.grid.addEventListener("keydown", (event) => this.onKeyDown(event));
    this.canvas.addEventListener("keydown", (event) => this.onKeyDown(event));
    new ResizeObserver(() => !this.canvas.hidden && this.draw()).observe(this.element);
  }

  /** @param {GroupModel} model */
  update(model) {
    this.shards = model.shards;
    const many = this.shards.length > MAX_CELLS;
    this.grid.hidden = many;
    this.canvas.hidden = !many;
    if (many) this.draw();
    else this.updateCells();
    this.updateLegend(model);
    this.updateDetail();
  }

  updateCells() {
    const seen = new Set();
    const elements = [];
    for (const shard of this.shards) {
      seen.add(shard.index);
      let cell = this.cells.get(shard.index);
      if (!cell) {
        const parts = {
          index: h("span", { class: "index" }),
          tag: h("span", { class: "tag" }),
          note: h("span", { class: "note" }),
          age: h("span", { class: "note" }),
        };
        cell = {
          ...parts,
          element: h(
            "div",
            { class: "cell", role: "option", id: `shard-${shard.index}`, "data-shard": shard.index },
            parts.index,
            parts.tag,
            parts.note,
            parts.age,
          ),
          shown: "",
        };
        this.cells.set(shard.index, cell);
      }
      this.show(cell, shard);
      elements.push(cell.element);
    }
    for (const [number, cell] of this.cells) {
      if (seen.has(number)) continue;
      cell.element.remove();
      this.cells.delete(number);
    }
    let next = this.grid.firstChild;
    for (const element of elements) {
      if (element === next) next = element.nextSibling;
      else this.grid.insertBefore(element, next);
    }
  }

  /**
   * @param {Cell} cell
   * @param {Shard} shard
   */
  show(cell, shard) {
    const { element } = cell;
    const memberId = shard.heldFor ?? shard.holder ?? shard.target;
    const from = memberId === null ? null : this.tags.of(memberId);
    const moves = shard.state === "DRAINING" && shard.target !== shard.holder;
    const to = moves && shard.target ? this.tags.of(shard.target) : null;
    const key = `${shard.state}|${from?.text}|${to?.text}|${shard.isUnconfirmed}`;
    setText(cell.index, String(shard.index));
    setText(cell.tag, from === null ? "–" : to ? `${from.text}→${to.text}` : from.text);
    setText(cell.note, note(shard));
    setText(cell.age, age(shard));
    setAttribute(element, "title", describe(shard));
    setAttribute(element, "aria-selected", shard.index === this.selected ? "true" : "false");
    setAttribute(element, "data-flow", flowMark(shard));
    if (cell.shown === key) return;
    const changed = cell.shown !== "";
    cell.shown = key;
    setAttribute(element, "data-state", shard.state);
    setAttribute(element, "data-unconfirmed", shard.isUnconfirmed ? "" : null);
    setAttribute(element, "data-colour", from ? from.colour : null);
    setAttribute(element, "data-to", to ? to.colour : null);
    if (changed) {
      element.classList.remove("changed");
      // Force a reflow to restart the animation.
      void element.offsetWidth;
      element.classList.add("changed");
    }
  }

  /** Draws the shards as squares on the canvas. */
  draw() {
    const width = Math.max(200, this.element.clientWidth);
    const size = this.shards.length > 4000 ? 8 : 12;
    const columns = Math.floor(width / size);
    const height = Math.ceil(this.shards.length / columns) * size;
    const scale = window.devicePixelRatio || 1;
    this.canvasLayout = { size, columns };
    this.canvas.width = columns * size * scale;
    this.canvas.height = height * scale;
    this.canvas.style.width = `${columns * size}px`;
    this.canvas.style.height = `${height}px`;
    const context = this.canvas.getContext("2d");
    if (!context) return;
    context.scale(scale, scale);
    const style = getComputedStyle(this.element);
    const colours = Array.from({ length: COLOURS }, (_, at) =>
      style.getPropertyValue(`--member-${at}`).trim(),
    );
    const theme = {
      hot: style.getPropertyValue("--busy").trim(),
      HELD: style.getPropertyValue("--held").trim(),
      empty: style.getPropertyValue("--line").trim(),
      alarm: style.getPropertyValue("--alarm").trim(),
      text: style.getPropertyValue("--text").trim(),
    };
    for (const [at, shard] of this.shards.entries()) {
      const x = (at % columns) * size;
      const y = Math.floor(at / columns) * size;
      const inner = size - 1;
      const colour = (/** @type {string | null} */ id) =>
        (id && colours[this.tags.of(id).colour]) || theme.empty;
      if (shard.state === "OWNED") {
        context.fillStyle = colour(shard.holder);
        context.fillRect(x, y, inner, inner);
      } else if (shard.state === "DRAINING") {
        context.fillStyle = colour(shard.heldFor ?? shard.holder);
        context.fillRect(x, y, inner, inner);
        context.fillStyle = shard.target === null ? theme.alarm : colour(shard.target);
        context.beginPath();
        context.moveTo(x + inner, y);
        context.lineTo(x + inner, y + inner);
        context.lineTo(x, y + inner);
        context.fill();
      } else {
        context.strokeStyle =
          shard.state === "HELD"
            ? theme.HELD
            : shard.state === "PENDING" || shard.state === "PAUSED"
              ? colour(shard.target)
              : theme.alarm;
        context.lineWidth = 2;
        context.strokeRect(x + 1, y + 1, inner - 2, inner - 2);
      }
      if (flowMark(shard)) {
        context.fillStyle = theme.text;
        context.fillRect(x + 1, y + 1, inner - 2, inner - 2);
        context.fillStyle = shard.sample?.problem ? theme.alarm : theme.hot;
        context.fillRect(x + 2, y + 2, inner - 4, inner - 4);
      }
      if (shard.index === this.selected) {
        context.strokeStyle = theme.text;
        context.lineWidth = 2;
        context.strokeRect(x, y, inner, inner);
      }
    }
    setAttribute(this.canvas, "aria-label", `${plural(this.shards.length, "shard")}; arrow keys choose one`);
  }

  /** @param {GroupModel} model */
  updateLegend(model) {
    const countOf = (/** @type {string} */ state) =>
      model.shards.filter((shard) => shard.state === state).length;
    const rows = Object.entries(STATES)
      .filter(([state]) => countOf(state) > 0 || state === "OWNED")
      .map(([state, label]) =>
        h(
          "li",
          {},
          h("span", {
            class: "cell sample",
            "data-state": state,
            "data-colour": state === "UNOWNED" || state === "PAUSED" ? null : 0,
            "data-to": state === "DRAINING" ? 1 : null,
          }),
          `${count(countOf(state))} ${label}`,
        ),
      );
    for (const mark of ["hot", "degraded"]) {
      const marked = model.shards.filter((shard) => flowMark(shard) === mark).length;
      if (marked)
        rows.push(
          h("li", {}, h("span", { class: "cell sample", "data-flow": mark }), `${count(marked)} ${mark}`),
        );
    }
    update(this.legend, rows);
  }

  /** @param {number} number */
  toggleSelection(number) {
    this.selected = this.selected === number ? null : number;
    if (this.canvas.hidden) {
      for (const [at, cell] of this.cells)
        setAttribute(cell.element, "aria-selected", at === this.selected ? "true" : "false");
      setAttribute(
        this.grid,
        "aria-activedescendant",
        this.selected === null ? null : `shard-${this.selected}`,
      );
      this.cells.get(number)?.element.scrollIntoView({ block: "nearest" });
    } else this.draw();
    this.updateDetail();
  }

  /**
   * Arrow keys, Home and End select a shard. Enter opens its messages; Escape deselects it.
   * @param {KeyboardEvent} event
   */
  onKeyDown(event) {
    if (!this.shards.length) return;
    const at = this.shards.findIndex((shard) => shard.index === this.selected);
    const columns = this.canvas.hidden ? this.columns() : this.canvasLayout.columns;
    /** @type {Record<string, number>} */
    const steps = { ArrowRight: 1, ArrowLeft: -1, ArrowDown: columns, ArrowUp: -columns };
    let to = null;
    const step = steps[event.key];
    if (step) to = at < 0 ? 0 : at + step;
    else if (event.key === "Home") to = 0;
    else if (event.key === "End") to = this.shards.length - 1;
    else if (event.key === "Enter" && this.selected !== null) this.onOpen(this.selected);
    else if (event.key === "Escape" && this.selected !== null) this.toggleSelection(this.selected);
    else return;
    event.preventDefault();
    const shard = to === null || to === at ? null : this.shards[to];
    if (shard) this.toggleSelection(shard.index);
  }

  columns() {
    const elements = [...this.grid.children].filter((element) => element instanceof HTMLElement);
    const top = elements[0]?.offsetTop;
    const next = elements.findIndex((element) => element.offsetTop !== top);
    return next < 0 ? elements.length : next;
  }

  updateDetail() {
    const shard = this.shards.find((item) => item.index === this.selected);
    if (!shard) return update(this.detail);
    /**
     * @param {string} name
     * @param {Content} value
     */
    const row = (name, value) => [h("dt", {}, name), h("dd", {}, value)];
    const member = (/** @type {Maybe<string>} */ id) =>
      id ? [chip(this.tags, id), " ", isolated(id)] : "none";
    update(
      this.detail,
      h(
        "div",
        { class: "detail-head" },
        h("strong", {}, `Shard ${shard.index}`),
        h("span", { class: "badge", "data-state": shard.state }, STATES[shard.state]),
        button("Messages", () => this.onOpen(shard.index)),
        button("Close", () => this.toggleSelection(shard.index)),
      ),
      h(
        "dl",
        {},
        row("Owner", member(shard.holder)),
        row("Target owner", member(shard.target)),
        shard.state === "DRAINING" && shard.heldFor ? row("Long job of", member(shard.heldFor)) : null,
        shard.state === "DRAINING" && shard.holder !== null
          ? [
              row("In flight", amount(shard.inFlight, { reason: "not reported by the member" })),
              row("Draining for", shard.since === null ? "unknown" : duration(storeNow() - shard.since)),
              shard.silentSince === null
                ? row("Fenced in", countdown(shard.fencedAt, "any moment"))
                : row("No heartbeat for", duration(storeNow() - shard.silentSince)),
              row("Free in at most", countdown(shard.until, "any moment")),
            ]
          : null,
        shard.state === "PAUSED" && shard.problem?.kind !== "SEEKING"
          ? row(
              "Resumes",
              shard.until === null ? "on request" : ["in ", countdown(shard.until, "any moment")],
            )
          : null,
        shard.sample?.backlog
          ? row(
              "Lag",
              `${lagText(shard.sample.backlog)}, of which ${count(shard.sample.backlog.pending)} pending`,
            )
          : null,
        shard.isReplayed
          ? row("Replaying", "removed, and read again until the group has finished it")
          : shard.isRemoved
            ? row("Being removed", "hidden from producers and read until it is drained")
            : null,
        shard.state === "HELD"
          ? [
              row("Shard hold for", member(shard.heldFor)),
              row("Cause", CAUSES[shard.cause ?? ""] || "the member was fenced"),
              row("Free in", countdown(shard.until, "any moment")),
            ]
          : null,
        shard.problem ? row("Problem", shard.problem.title) : null,
      ),
    );
  }
}

/**
 * Renders a member's coloured letter tag.
 * @param {MemberTags} tags
 * @param {string} id
 */
export function chip(tags, id) {
  const tag = tags.of(id);
  return h("span", { class: "chip", "data-colour": tag.colour, title: id }, tag.text);
}

/**
 * Renders a member's tag followed by its ID.
 * @param {MemberTags} tags
 * @param {string} id
 */
export function namedChip(tags, id) {
  return [chip(tags, id), " ", h("span", { class: "name" }, id)];
}

/**
 * Returns the short status shown inside a cell.
 * @param {Shard} shard
 */
function note(shard) {
  if (shard.state === "DRAINING") return `${shard.inFlight === null ? "?" : count(shard.inFlight)} in flight`;
  if (shard.state === "HELD")
    return shard.until === null ? "shard hold" : `shard hold ${duration(shard.until - storeNow())}`;
  if (shard.state === "OWNED" && shard.isRemoved) return shard.isReplayed ? "replaying" : "being removed";
  return shard.problem ? problemLabel(shard.problem.kind) : "";
}

/** @param {Shard} shard */
function flowMark({ sample }) {
  return sample?.problem ? "degraded" : sample?.hot ? "hot" : null;
}

/** @param {Shard} shard */
function age(shard) {
  if (shard.state === "DRAINING" && shard.since !== null) return `for ${duration(storeNow() - shard.since)}`;
  return shard.sample?.hot ? `hot: ${lagText(shard.sample.backlog)}` : "";
}
