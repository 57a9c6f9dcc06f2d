// Renders lag samples and the sortable shard table.

import { h, badge, button, replace, table } from "./dom.js";
import { ago, amount, count, duration, plural, rate } from "./format.js";
import { namedChip } from "./map.js";
import { lagText, problemLabel } from "./model.js";
import { groupUrl } from "./urls.js";

const PAGE_SIZE = 25;
/** A lower rate of dead letters would be rounded to 0. */
const MIN_SHOWN_RATE = 0.1;

export function lagOf(backlog) {
  return backlog
    ? h("span", { class: "number", title: backlog.lagIsAtLeast ? "at least" : null }, lagText(backlog))
    : amount(null);
}

/** Renders the lag, and its parts if there is any. */
export function lagWithParts(backlog) {
  if (!backlog?.lag) return lagOf(backlog);
  const parts = `(${backlog.lagIsAtLeast ? "≥\u{a0}" : ""}${count(backlog.unread)}\u{a0}unread, ${count(backlog.pending)}\u{a0}pending)`;
  return [lagOf(backlog), " ", h("small", {}, parts)];
}

/** Renders the number of dead letters, and their rate while it grows. Links to those of a `group`. */
export function deadLettersOf(flow, group) {
  if (!flow?.deadLetters) return amount(flow?.deadLetters);
  const href = group ? groupUrl(group, "dead-letters") : null;
  const number = h(
    href ? "a" : "span",
    { href, class: "warning-text", "data-key": href },
    amount(flow.deadLetters),
  );
  const isGrowing = flow.deadLetterRate >= MIN_SHOWN_RATE;
  return [number, isGrowing ? [" ", h("small", {}, "(+", rate(flow.deadLetterRate), ")")] : null];
}

/** Renders the age of the oldest unacknowledged message. */
export function oldestOf(backlog) {
  if (!backlog) return amount(null);
  if (backlog.lag === 0) return h("span", { class: "muted" }, "none");
  if (!backlog.oldestUnackedAgeMs) return amount(null);
  return h("span", { class: "number duration" }, duration(backlog.oldestUnackedAgeMs));
}

/** Renders the age of the sample. It keeps counting if the coordinator stops responding. */
export function sampleAge(flow, receivedAt) {
  return flow?.total ? ago(receivedAt - flow.sampleAgeMs) : amount(null, { reason: "not sampled yet" });
}

/** Sort values by column name. Unknown values sort as the lowest. */
const COLUMNS = {
  Shard: (row) => row.shardIndex,
  Owner: (row) => row.owner ?? "",
  Lag: (row) => row.backlog?.lag ?? -1,
  Unread: (row) => row.backlog?.unread ?? -1,
  Pending: (row) => row.backlog?.pending ?? -1,
  Length: (row) => row.backlog?.length ?? -1,
  Oldest: (row) => row.backlog?.oldestUnackedAgeMs ?? -1,
};
const LEFT = ["Shard", "Owner"];

/** Compares two numbers or two strings, for sorting. */
function compare(one, other) {
  if (one === other) return 0;
  return one < other ? -1 : 1;
}

export class ShardTable {
  constructor(tags) {
    Object.assign(this, {
      tags,
      rows: [],
      sort: "Lag",
      descending: true,
      page: 0,
      element: h("div", { class: "shard-lag" }),
    });
  }

  update(flow) {
    const renderKey = JSON.stringify(flow.shards ?? []);
    if (renderKey === this.renderKey) return;
    this.renderKey = renderKey;
    this.rows = flow.shards ?? [];
    this.show();
  }

  sortBy(name) {
    this.descending = name === this.sort ? !this.descending : !LEFT.includes(name);
    Object.assign(this, { sort: name, page: 0 });
    this.show();
  }

  show() {
    if (!this.rows.length)
      return replace(this.element, h("p", { class: "placeholder" }, "No shard has been sampled."));
    const value = COLUMNS[this.sort];
    const direction = this.descending ? -1 : 1;
    const sorted = this.rows.toSorted((one, other) => compare(value(one), value(other)) * direction);
    const pages = Math.ceil(sorted.length / PAGE_SIZE);
    this.page = Math.min(this.page, pages - 1);
    const columns = Object.keys(COLUMNS).map((name) => ({
      name,
      class: LEFT.includes(name) ? null : "right",
      sort: name === this.sort ? (this.descending ? "descending" : "ascending") : null,
      head: button(name, () => this.sortBy(name), { class: "sort", "data-key": `sort-${name}` }),
    }));
    const rows = sorted
      .slice(this.page * PAGE_SIZE, (this.page + 1) * PAGE_SIZE)
      .map(({ shardIndex, owner, backlog, hot, paused, waiting, problem }) => ({
        key: shardIndex,
        cells: [
          [
            String(shardIndex),
            " ",
            problem ? badge(problemLabel(problem), "bad") : null,
            paused ? badge("paused", "off") : null,
            waiting ? badge("waiting", "busy") : null,
            hot ? badge("hot", "busy") : null,
          ],
          owner === null ? h("span", { class: "muted" }, "none") : namedChip(this.tags, owner),
          lagOf(backlog),
          amount(backlog?.unread, { atLeast: backlog?.lagIsAtLeast }),
          amount(backlog?.pending),
          amount(backlog?.length),
          oldestOf(backlog),
        ],
      }));
    const turn = (text, by) =>
      button(
        text,
        () => {
          this.page += by;
          this.show();
        },
        { disabled: !sorted[(this.page + by) * PAGE_SIZE], "data-key": `lag-${text}` },
      );
    replace(
      this.element,
      table("Lag by shard", columns, rows),
      pages > 1
        ? h(
            "div",
            { class: "pager" },
            turn("Previous", -1),
            h(
              "span",
              {},
              `page ${count(this.page + 1)} of ${count(pages)}, ${plural(sorted.length, "shard")}`,
            ),
            turn("Next", 1),
          )
        : null,
    );
  }
}
