// The map of a group's shards. Some hundred are elements, of which only what has changed is touched; more are one picture.

import { h, named, setText, setAttribute, replace } from "./dom.js";
import { STATES } from "./model.js";
import { amount, count, countdown, duration } from "./format.js";
import { storeNow } from "./clock.js";

const MOST_CELLS = 400;
const CAUSES = {
  OWNERSHIP_VIOLATION: "it reported shards that were not its own",
  REBALANCE_TIMEOUT: "it did not give shards back in time",
  SUPERSEDED: "another process took its member id",
  EVICTED: "an operator evicted it",
  LOST_FUTURE: "it speaks from writes that Redis lost",
};
const WAITS = {
  MEMBER: "waits for a member",
  HOLDER: "waits for its present reader to give it back",
  HOLD: "waits for the end of a hold",
  HEARTBEAT: "is granted with the next heartbeat of its member",
};

/** What there is to say about a shard, in a sentence. */
export function describe(shard) {
  const until = shard.until === null ? "" : `, free in ${duration(shard.until - storeNow())} at most`;
  switch (shard.state) {
    case "OWNED":
      return `shard ${shard.index}: ${shard.reads ? "read by" : "granted to"} ${shard.holder}${shard.reads ? "" : ", which has not said that it reads"}`;
    case "DRAINING":
      return `shard ${shard.index}: ${shard.holder} drains it${shard.target && shard.target !== shard.holder ? ` for ${shard.target}` : ""}, in flight: ${shard.inFlight === null ? "unknown" : count(shard.inFlight)}${until}`;
    case "HELD":
      return `shard ${shard.index}: on hold, ${shard.heldFor} may still be reading (${CAUSES[shard.cause] || "it was fenced"})${until}`;
    case "PENDING":
      return `shard ${shard.index}: ${shard.target}'s, ${WAITS[shard.waitsFor] || "not read yet"}`;
    default:
      return `shard ${shard.index}: nobody owns it, ${WAITS[shard.waitsFor] || WAITS.MEMBER}`;
  }
}

export class ShardMap {
  constructor(tags, { onOpen }) {
    this.tags = tags;
    this.onOpen = onOpen;
    this.cells = new Map();
    this.chosen = null;
    this.grid = h("div", { class: "cells", role: "listbox", "aria-label": "Shards", tabindex: "0" });
    this.canvas = h("canvas", { class: "picture", role: "img", tabindex: "0", hidden: true });
    this.legend = h("ul", { class: "legend" });
    this.detail = h("div", { class: "detail" });
    this.element = h("div", { class: "map" }, this.grid, this.canvas, this.legend, this.detail);
    this.grid.addEventListener("click", (event) => {
      const cell = event.target.closest("[data-shard]");
      if (cell) this.choose(Number(cell.dataset.shard));
    });
    this.canvas.addEventListener("click", (event) => {
      const { size, columns } = this.picture;
      const at = Math.floor(event.offsetY / size) * columns + Math.floor(event.offsetX / size);
      if (this.shards[at]) this.choose(this.shards[at].index);
    });
    for (const element of [this.grid, this.canvas]) element.addEventListener("keydown", (event) => this.move(event));
    new ResizeObserver(() => this.shards && this.canvas.hidden === false && this.draw()).observe(this.element);
  }

  update(model) {
    this.shards = model.shards;
    const many = this.shards.length > MOST_CELLS;
    this.grid.hidden = many;
    this.canvas.hidden = !many;
    if (many) this.draw();
    else this.fill();
    this.updateLegend(model);
    this.updateDetail();
  }

  fill() {
    const seen = new Set();
    for (const shard of this.shards) {
      seen.add(shard.index);
      let cell = this.cells.get(shard.index);
      if (!cell) {
        const parts = { index: h("span", { class: "index" }), tag: h("span", { class: "tag" }), note: h("span", { class: "note" }), age: h("span", { class: "note" }) };
        cell = { ...parts, element: h("div", { class: "cell", role: "option", id: `shard-${shard.index}`, "data-shard": shard.index }, parts.index, parts.tag, parts.note, parts.age), shown: "" };
        this.cells.set(shard.index, cell);
      }
      this.show(cell, shard);
    }
    for (const [number, cell] of this.cells) {
      if (seen.has(number)) continue;
      cell.element.remove();
      this.cells.delete(number);
    }
    let before = null;
    for (const shard of this.shards) {
      const { element } = this.cells.get(shard.index);
      const wanted = before ? before.nextSibling : this.grid.firstChild;
      if (wanted !== element) this.grid.insertBefore(element, wanted);
      before = element;
    }
  }

  show(cell, shard) {
    const { element } = cell;
    const who = shard.state === "HELD" ? shard.heldFor : shard.holder ?? shard.target;
    const from = who === null ? null : this.tags.of(who);
    const moves = shard.state === "DRAINING" && shard.target !== null && shard.target !== shard.holder;
    const to = moves ? this.tags.of(shard.target) : null;
    const key = `${shard.state}|${from?.text}|${to?.text}|${shard.reads}`;
    setText(cell.index, String(shard.index));
    setText(cell.tag, from === null ? "–" : to ? `${from.text}→${to.text}` : from.text);
    setText(cell.note, note(shard));
    setText(cell.age, age(shard));
    setAttribute(element, "title", describe(shard));
    setAttribute(element, "aria-selected", shard.index === this.chosen ? "true" : "false");
    if (cell.shown === key) return;
    const changed = cell.shown !== "";
    cell.shown = key;
    setAttribute(element, "data-state", shard.state);
    setAttribute(element, "data-unconfirmed", shard.state === "OWNED" && !shard.reads ? "" : null);
    setAttribute(element, "data-colour", from ? from.colour : null);
    setAttribute(element, "data-to", to ? to.colour : null);
    if (changed) {
      element.classList.remove("changed");
      // Begins the animation again.
      void element.offsetWidth;
      element.classList.add("changed");
    }
  }

  /** Thousands of shards: squares on one canvas, as wide as there is room. */
  draw() {
    const width = Math.max(200, this.element.clientWidth);
    const size = this.shards.length > 4000 ? 8 : 12;
    const columns = Math.floor(width / size);
    const height = Math.ceil(this.shards.length / columns) * size;
    const scale = window.devicePixelRatio || 1;
    this.picture = { size, columns };
    this.canvas.width = columns * size * scale;
    this.canvas.height = height * scale;
    this.canvas.style.width = `${columns * size}px`;
    this.canvas.style.height = `${height}px`;
    const context = this.canvas.getContext("2d");
    context.scale(scale, scale);
    const style = getComputedStyle(this.element);
    const colours = Array.from({ length: 12 }, (_, at) => style.getPropertyValue(`--member-${at}`).trim());
    const words = { HELD: style.getPropertyValue("--held").trim(), empty: style.getPropertyValue("--line").trim(), alarm: style.getPropertyValue("--alarm").trim(), text: style.getPropertyValue("--text").trim() };
    for (let at = 0; at < this.shards.length; at += 1) {
      const shard = this.shards[at];
      const x = (at % columns) * size;
      const y = Math.floor(at / columns) * size;
      const inner = size - 1;
      const colour = (id) => (id === null ? words.empty : colours[this.tags.of(id).colour]);
      if (shard.state === "OWNED") {
        context.fillStyle = colour(shard.holder);
        context.fillRect(x, y, inner, inner);
      } else if (shard.state === "DRAINING") {
        context.fillStyle = colour(shard.holder);
        context.fillRect(x, y, inner, inner);
        context.fillStyle = shard.target === null ? words.alarm : colour(shard.target);
        context.beginPath();
        context.moveTo(x + inner, y);
        context.lineTo(x + inner, y + inner);
        context.lineTo(x, y + inner);
        context.fill();
      } else {
        context.strokeStyle = shard.state === "HELD" ? words.HELD : shard.state === "PENDING" ? colour(shard.target) : words.alarm;
        context.lineWidth = 2;
        context.strokeRect(x + 1, y + 1, inner - 2, inner - 2);
      }
      if (shard.index === this.chosen) {
        context.strokeStyle = words.text;
        context.lineWidth = 2;
        context.strokeRect(x, y, inner, inner);
      }
    }
    setAttribute(this.canvas, "aria-label", `${count(this.shards.length)} shards; arrow keys choose one`);
  }

  updateLegend(model) {
    const rows = Object.entries(STATES)
      .filter(([state]) => model.counts[state] > 0 || state === "OWNED")
      .map(([state, words]) => h("li", {}, h("span", { class: "cell sample", "data-state": state, "data-colour": state === "UNOWNED" ? null : 0, "data-to": state === "DRAINING" ? 1 : null }), `${count(model.counts[state])} ${words}`));
    const text = rows.map((row) => row.textContent).join();
    if (text === this.legendText) return;
    this.legendText = text;
    replace(this.legend, rows);
  }

  choose(number) {
    this.chosen = this.chosen === number ? null : number;
    if (this.canvas.hidden) {
      for (const [at, cell] of this.cells) setAttribute(cell.element, "aria-selected", at === this.chosen ? "true" : "false");
      setAttribute(this.grid, "aria-activedescendant", this.chosen === null ? null : `shard-${this.chosen}`);
      this.cells.get(this.chosen)?.element.scrollIntoView({ block: "nearest" });
    } else this.draw();
    this.updateDetail();
  }

  /** Arrow keys, Home, End; Enter opens the shard's records; Escape lets go. */
  move(event) {
    if (!this.shards?.length) return;
    const at = this.shards.findIndex((shard) => shard.index === this.chosen);
    const columns = this.canvas.hidden ? this.columns() : this.picture.columns;
    const steps = { ArrowRight: 1, ArrowLeft: -1, ArrowDown: columns, ArrowUp: -columns };
    let to = null;
    if (event.key in steps) to = at < 0 ? 0 : at + steps[event.key];
    else if (event.key === "Home") to = 0;
    else if (event.key === "End") to = this.shards.length - 1;
    else if (event.key === "Enter" && at >= 0) this.onOpen(this.chosen);
    else if (event.key === "Escape" && at >= 0) this.choose(this.chosen);
    else return;
    event.preventDefault();
    if (to === null || to < 0 || to >= this.shards.length || to === at) return;
    this.choose(this.shards[to].index);
  }

  columns() {
    const elements = [...this.grid.children];
    const top = elements[0]?.offsetTop;
    const next = elements.findIndex((element) => element.offsetTop !== top);
    return next < 0 ? elements.length : next;
  }

  updateDetail() {
    const shard = this.shards?.find((one) => one.index === this.chosen);
    const facts = shard ? describe(shard) : "";
    if (facts === this.detailText) return;
    this.detailText = facts;
    if (!shard) return replace(this.detail);
    const row = (name, ...value) => [h("dt", {}, name), h("dd", {}, value)];
    const member = (id) => (id === null ? "nobody" : [this.chip(id), " ", named(id)]);
    replace(this.detail,
      h("div", { class: "detail-head" }, h("strong", {}, `Shard ${shard.index}`), h("span", { class: "badge", "data-state": shard.state }, STATES[shard.state]),
        h("button", { type: "button", "data-key": "open-shard", on: { click: () => this.onOpen(shard.index) } }, "Records"),
        h("button", { type: "button", "data-key": "close-shard", on: { click: () => this.choose(shard.index) } }, "Close")),
      h("dl", {},
        row("May be read by", member(shard.holder)),
        row("Should be read by", member(shard.target)),
        shard.state === "DRAINING" ? [row("In flight", amount(shard.inFlight, { why: "the member has not reported that it gives this shard back" })), row("Drains for", shard.since === null ? "unknown" : duration(storeNow() - shard.since)), shard.silentSince === null ? row("Fenced in", countdown(shard.fencedAt, "any moment")) : row("No heartbeat for", duration(storeNow() - shard.silentSince)), row("Free in at most", countdown(shard.until, "any moment"))] : null,
        shard.isRemoved ? row("Being removed", "producers are not told of it; it is read until it is empty") : null,
        shard.state === "HELD" ? [row("On hold for", member(shard.heldFor)), row("Because", CAUSES[shard.cause] || "it was fenced"), row("Free in", countdown(shard.until, "any moment"))] : null,
        shard.waitsFor ? row("It", WAITS[shard.waitsFor] || shard.waitsFor) : null));
  }

  chip(id) {
    return chip(this.tags, id);
  }
}

/** A member's short name in its colour. */
export function chip(tags, id) {
  const tag = tags.of(id);
  return h("span", { class: "chip", "data-colour": tag.colour, title: id }, tag.text);
}

/** What is going on, in a few characters. */
function note(shard) {
  if (shard.state === "DRAINING") return `${shard.inFlight === null ? "?" : count(shard.inFlight)} in flight`;
  if (shard.state === "HELD") return shard.until === null ? "on hold" : `hold ${duration(Math.max(0, shard.until - storeNow()))}`;
  if (shard.state === "OWNED" && shard.isRemoved) return "being removed";
  if (shard.state === "PENDING") return shard.waitsFor === "HOLD" ? "waits for hold" : "next heartbeat";
  if (shard.state === "UNOWNED") return "no member";
  return shard.reads ? "" : "granted";
}

function age(shard) {
  return shard.state === "DRAINING" && shard.since !== null ? `for ${duration(storeNow() - shard.since)}` : "";
}

