// Lag and throughput charts of the coordinator's lag history.

import { h, svg, setText } from "./dom.js";
import { storeNow } from "./clock.js";
import { duration, isKnown, rounded } from "./format.js";
import { lagText } from "./model.js";
import { clockTime } from "./times.js";
import { update } from "./update.js";

/** @typedef {Api.LagPoint & {at: number}} Point */
/** @typedef {"lag" | "publishRate" | "ackRate"} Series */

const WIDTH = 320;
const HEIGHT = 100;
/** Keeps a line at the highest value clear of the caption. */
const TOP_MARGIN = 6;
/** The distance between the points of a history. */
const STEP_MS = 10_000;

/** A time series chart with a line for each of the points' `fields`. Unknown values leave a gap. */
class Chart {
  /**
   * @param {string} title
   * @param {Series[]} fields
   * @param {string} unit
   */
  constructor(title, fields, unit) {
    this.fields = fields;
    this.unit = unit;
    this.value = h("span", { class: "chart-value" });
    this.drawing = svg("svg", {
      viewBox: `0 0 ${WIDTH} ${HEIGHT}`,
      class: "chart",
      role: "img",
      preserveAspectRatio: "none",
      "aria-label": title,
    });
    this.times = h("small", { class: "chart-times" });
    this.scale = h("small", { class: "chart-scale" });
    this.element = h(
      "figure",
      { class: "chart-box" },
      h("figcaption", {}, h("span", {}, title), this.value),
      this.scale,
      this.drawing,
      this.times,
    );
  }

  /**
   * Draws the points between the times `start` and `end`, with `current` as the latest value.
   * @param {Point[]} points
   * @param {{start: number, end: number}} period
   * @param {Content} current
   */
  draw(points, { start, end }, current) {
    const known = points.flatMap((point) => this.fields.map((field) => point[field])).filter(isKnown);
    const max = Math.max(0, ...known);
    // Avoid a zero-height scale when all values are 0.
    const top = max || 1;
    /**
     * @param {Point} point
     * @param {Series} field
     */
    const position = (point, field) => {
      const x = (Math.max(0, point.at - start) / (end - start)) * WIDTH;
      const y = HEIGHT - ((point[field] ?? 0) / top) * (HEIGHT - TOP_MARGIN);
      return `${x.toFixed(1)} ${y.toFixed(1)}`;
    };
    update(
      this.drawing,
      svg("path", { d: `M0 ${TOP_MARGIN}H${WIDTH}`, class: "axis highest" }),
      svg("path", { d: `M0 ${HEIGHT}H${WIDTH}`, class: "axis" }),
      this.fields.map((field, number) => line(points, field, number, position)),
    );
    update(this.value, current);
    update(
      this.times,
      [start, (start + end) / 2, end].map((at) => h("span", {}, clockTime(at))),
    );
    if (!known.length) return setText(this.scale, "no data");
    const range = max === 0 ? "always 0" : `up to ${rounded(max)}${this.unit}`;
    const span = end - Math.max(start, points[0]?.at ?? start);
    // The first point of a full history is up to one step younger than the window.
    const shownSpan = span < 60_000 ? span : Math.round(span / 60_000) * 60_000;
    setText(this.scale, `${range} in the last ${duration(shownSpan)}`);
  }
}

/**
 * Draws one field of the points, with a dot on its latest value.
 * @param {Point[]} points
 * @param {Series} field
 * @param {number} number
 * @param {(point: Point, field: Series) => string} position
 */
function line(points, field, number, position) {
  const steps = points.map((point, at) => {
    if (!isKnown(point[field])) return "";
    const isConnected = !point.followsGap && isKnown(points[at - 1]?.[field]);
    return `${isConnected ? "L" : "M"}${position(point, field)}`;
  });
  const last = points.at(-1);
  return [
    svg("path", { d: steps.join(""), class: `line series-${number}` }),
    // A circle would be stretched with the drawing, but the round cap of an empty line is not.
    last && isKnown(last[field])
      ? svg("path", { d: `M${position(last, field)}h0`, class: `dot series-${number}` })
      : null,
  ];
}

export class Charts {
  constructor() {
    this.lag = new Chart("Lag (not acknowledged)", ["lag"], "");
    this.rate = new Chart("Per second", ["publishRate", "ackRate"], "/s");
    this.element = h("div", { class: "charts" }, this.lag.element, this.rate.element);
    /** @type {Point[]} */
    this.points = [];
  }

  /** Forgets the points of a deleted group. */
  clear() {
    this.points = [];
  }

  /**
   * @param {Api.GroupLag} flow
   * @param {Api.LagHistory} history
   */
  update(flow, history) {
    const end = storeNow();
    const period = { start: end - history.windowMs, end };
    const received = history.points.map((point) => ({ ...point, at: end - point.ageMs }));
    // The instances behind one address answer in turn, and one that has just started knows less.
    const knownFrom = (received[0]?.at ?? end) - STEP_MS;
    const older = this.points.filter((point) => point.at < knownFrom);
    const firstVisible = older.findLastIndex((point) => point.at <= period.start);
    this.points =
      knownFrom <= period.start ? received : [...older.slice(Math.max(0, firstVisible)), ...received];

    const current = flow.stale ? null : flow;
    this.lag.draw(this.points, period, lagText(current?.total));
    this.rate.draw(this.points, period, [
      h("span", { class: "legend-line series-0" }, `${rounded(current?.publishRate)} published`),
      " ",
      h("span", { class: "legend-line series-1" }, `${rounded(current?.ackRate)} acknowledged`),
    ]);
  }
}
