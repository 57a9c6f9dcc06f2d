// Lag and throughput charts, sampled since the page was opened.

import { h, svg, replace, setText } from "./dom.js";
import { count, duration, rounded, UNKNOWN } from "./format.js";
import { lagText } from "./model.js";

const WIDTH = 320;
const HEIGHT = 72;
const MAX_POINTS = 240;

/** A time series chart. Unknown values leave a gap. */
class Chart {
  constructor(title, series, unit) {
    this.unit = unit;
    this.series = series.map((name) => ({ name, points: [] }));
    this.value = h("span", { class: "chart-value" }, UNKNOWN);
    this.drawing = svg("svg", {
      viewBox: `0 0 ${WIDTH} ${HEIGHT}`,
      class: "chart",
      role: "img",
      preserveAspectRatio: "none",
      "aria-label": title,
    });
    this.scale = h("small", { class: "chart-scale" });
    this.element = h(
      "figure",
      { class: "chart-box" },
      h("figcaption", {}, h("span", {}, title), this.value),
      this.drawing,
      this.scale,
    );
  }

  add(at, values, text) {
    this.series.forEach((item, number) => {
      item.points.push({ at, value: values[number] });
      if (item.points.length > MAX_POINTS) item.points.shift();
    });
    setText(this.value, text);
    this.draw();
  }

  draw() {
    const points = this.series[0].points;
    const first = points[0].at;
    const span = Math.max(30_000, points[points.length - 1].at - first);
    const known = this.series
      .flatMap((item) => item.points.map((point) => point.value))
      .filter((value) => value !== null);
    const max = Math.max(0, ...known);
    // Avoid a zero-height scale when all values are 0.
    const top = Math.max(1, max);
    const x = (at) => ((at - first) / span) * WIDTH;
    const y = (value) => HEIGHT - 4 - (value / top) * (HEIGHT - 10);
    const drawn = [svg("line", { x1: 0, x2: WIDTH, y1: HEIGHT - 4, y2: HEIGHT - 4, class: "axis" })];
    this.series.forEach((item, number) => {
      let path = "";
      let previous = null;
      for (const point of item.points) {
        if (point.value !== null)
          path += `${previous === null ? "M" : "L"}${x(point.at).toFixed(1)} ${y(point.value).toFixed(1)}`;
        previous = point.value;
      }
      const last = item.points[item.points.length - 1];
      drawn.push(svg("path", { d: path, class: `line line-${number}` }));
      if (last.value !== null)
        drawn.push(
          svg("circle", {
            cx: x(last.at).toFixed(1),
            cy: y(last.value).toFixed(1),
            r: 2.5,
            class: `dot dot-${number}`,
          }),
        );
    });
    replace(this.drawing, drawn);
    const label = !known.length ? "no data" : max === 0 ? "always 0" : `up to ${rounded(max)}${this.unit}`;
    const elapsed = points[points.length - 1].at - first;
    setText(this.scale, elapsed ? `${label} in the last ${duration(elapsed)}` : "collecting data");
  }
}

export class Charts {
  constructor() {
    this.lag = new Chart("Lag (not acknowledged)", ["lag"], "");
    this.rate = new Chart("Messages per second", ["published", "acknowledged"], "/s");
    this.pending = new Chart("Pending (delivered part of the lag)", ["pending"], "");
    this.element = h("div", { class: "charts" }, this.lag.element, this.rate.element, this.pending.element);
    this.previous = null;
  }

  /** Adds a point for each new sample, and a gap while there is no current one. */
  update(flow) {
    const total = flow.stale ? null : flow.total;
    const { previous } = this;
    if (total && previous?.total && flow.sampledAt === previous.sampledAt) return;
    const at = performance.now() - (total ? flow.sampleAgeMs : 0);
    this.lag.add(at, [total?.lag ?? null], lagText(total));
    this.pending.add(at, [total?.pending ?? null], count(total?.pending));
    const published = total ? flow.publishRate : null;
    const acknowledged = total ? flow.ackRate : null;
    this.rate.add(
      at,
      [published, acknowledged],
      `${rounded(published)} published, ${rounded(acknowledged)} acknowledged`,
    );
    this.previous = { total, sampledAt: flow.sampledAt };
  }
}
