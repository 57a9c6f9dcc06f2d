// Renders lag samples and the sortable shard table.

import { h, badge, button, placeholder, table } from "./dom.js";
import { amount, count, duration, rate } from "./format.js";
import { namedChip } from "./map.js";
import { lagText, problemLabel } from "./model.js";
import { Paging } from "./paging.js";
import { ago } from "./times.js";
import { update } from "./update.js";
import { groupUrl } from "./urls.js";

/** @import { MemberTags } from "./model.js" */

/** A lower rate of dead letters would be rounded to 0. */
const MIN_SHOWN_RATE = 0.1;

/** @param {Maybe<Pick<Api.Backlog, "lag" | "lagIsAtLeast">>} backlog */
export function lagOf(backlog) {
  return backlog
    ? h("span", { class: "number", title: backlog.lagIsAtLeast ? "at least" : null }, lagText(backlog))
    : amount(null);
}

/**
 * Renders the lag, and its parts if there is any.
 * @param {Maybe<Api.Backlog>} backlog
 */
export function lagWithParts(backlog) {
  if (!backlog?.lag) return lagOf(backlog);
  const parts = `(${backlog.lagIsAtLeast ? "≥\u{a0}" : ""}${count(backlog.unread)}\u{a0}unread, ${count(backlog.pending)}\u{a0}pending)`;
  return [lagOf(backlog), " ", h("small", {}, parts)];
}

/**
 * Renders the number of dead letters, and their rate while it grows. Links to those of a `group`.
 * @param {Maybe<Pick<Api.GroupLag, "deadLetters" | "deadLetterRate">>} flow
 * @param {GroupName} [group]
 */
export function deadLettersOf(flow, group) {
  if (!flow?.deadLetters) return amount(flow?.deadLetters);
  const href = group ? groupUrl(group, "dead-letters") : null;
  const number = h(href ? "a" : "span", { href, class: "warning-text" }, amount(flow.deadLetters));
  const isGrowing = (flow.deadLetterRate ?? 0) >= MIN_SHOWN_RATE;
  return [number, isGrowing ? [" ", h("small", {}, "(+", rate(flow.deadLetterRate), ")")] : null];
}

/**
 * Renders the age of the oldest unacknowledged message.
 * @param {Maybe<Api.Backlog>} backlog
 */
export function oldestOf(backlog) {
  if (!backlog) return amount(null);
  if (backlog.lag === 0) return h("span", { class: "muted" }, "none");
  if (!backlog.oldestUnackedAgeMs) return amount(null);
  return h("span", { class: "number duration" }, duration(backlog.oldestUnackedAgeMs));
}

/**
 * Renders the age of the sample. It keeps counting if the coordinator stops responding.
 * @param {Maybe<Api.GroupLag>} flow
 * @param {number} receivedAt
 */
export function sampleAge(flow, receivedAt) {
  return flow?.total
    ? ago(receivedAt - (flow.sampleAgeMs ?? 0))
    : amount(null, { reason: "not sampled yet" });
}

/**
 * Sort values by column name. Unknown values sort as the lowest.
 * @type {Record<string, (row: Api.ShardLag) => number | string>}
 */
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

/**
 * Compares two numbers or two strings, for sorting.
 * @param {number | string} one
 * @param {number | string} other
 */
function compare(one, other) {
  if (one === other) return 0;
  return one < other ? -1 : 1;
}

export class ShardTable {
  /** @type {Api.ShardLag[]} */
  #rows = [];
  #sort = "Lag";
  #isDescending = true;
  #paging = new Paging("shard", () => this.#show());
  element = h("div", { class: "shard-lag" });

  /** @param {MemberTags} tags */
  constructor(tags) {
    this.tags = tags;
  }

  /** @param {Api.GroupLag} flow */
  update(flow) {
    this.#rows = flow.shards ?? [];
    this.#show();
  }

  /** @param {string} name */
  #sortBy(name) {
    this.#isDescending = name === this.#sort ? !this.#isDescending : !LEFT.includes(name);
    this.#sort = name;
    this.#paging.turnTo(0);
  }

  #show() {
    const value = COLUMNS[this.#sort];
    if (!this.#rows.length || !value) return update(this.element, placeholder("No shard has been sampled."));
    const direction = this.#isDescending ? -1 : 1;
    const sorted = this.#rows.toSorted((one, other) => compare(value(one), value(other)) * direction);
    const columns = Object.keys(COLUMNS).map((name) => ({
      name,
      class: LEFT.includes(name) ? null : "right",
      sort: name === this.#sort ? (this.#isDescending ? "descending" : "ascending") : null,
      head: button(name, () => this.#sortBy(name), { class: "sort", "data-key": `sort-${name}` }),
    }));
    const { items, controls } = this.#paging.slice(sorted);
    const rows = items.map((row) => ({ key: row.shardIndex, cells: this.#cells(row) }));
    update(
      this.element,
      table("Lag by shard", columns, rows, { "data-key": `${this.#sort} ${direction}` }),
      controls,
    );
  }

  /** @param {Api.ShardLag} row */
  #cells({ shardIndex, owner, backlog, hot, paused, waiting, problem }) {
    return [
      [
        `${shardIndex} `,
        problem && badge(problemLabel(problem), "bad"),
        paused && badge("paused", "off"),
        waiting && badge("waiting", "busy"),
        hot && badge("hot", "busy"),
      ],
      owner ? namedChip(this.tags, owner) : h("span", { class: "muted" }, "none"),
      lagOf(backlog),
      amount(backlog?.unread, { atLeast: backlog?.lagIsAtLeast }),
      amount(backlog?.pending),
      amount(backlog?.length),
      oldestOf(backlog),
    ];
  }
}
