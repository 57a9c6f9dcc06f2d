// Splits a list that the page has in full into pages.

import { pager } from "./dom.js";
import { count, plural } from "./format.js";

const PAGE_SIZE = 25;

export class Paging {
  #page = 0;

  /**
   * @param {string} noun What the list holds.
   * @param {() => void} show Renders the list again.
   */
  constructor(noun, show) {
    this.noun = noun;
    this.show = show;
  }

  /** @param {number} page */
  turnTo(page) {
    this.#page = page;
    this.show();
  }

  /**
   * Returns the current page, or the last one if the list has shrunk.
   * @template T
   * @param {T[]} all
   */
  slice(all) {
    const pages = Math.max(1, Math.ceil(all.length / PAGE_SIZE));
    const page = Math.min(this.#page, pages - 1);
    this.#page = page;
    const controls = pager({
      previous: page > 0 ? () => this.turnTo(page - 1) : null,
      next: page < pages - 1 ? () => this.turnTo(page + 1) : null,
      text: `page ${count(page + 1)} of ${count(pages)}, ${plural(all.length, this.noun)}`,
    });
    return { items: all.slice(page * PAGE_SIZE, (page + 1) * PAGE_SIZE), page, controls };
  }
}
