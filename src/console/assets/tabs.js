// The tabs of a page. Each is a link, so reloading, the back button and the keyboard work as usual.

import { h, setAttribute } from "./dom.js";

/**
 * @typedef {object} View The part of a tab that reads its own data, while the tab is shown.
 * @property {(parameters: UrlParameters) => void} open
 * @property {() => void} refresh
 * @property {() => void} close
 */
/** @typedef {{id: string, title: string, content: Content, view?: View}} Tab */

export class Tabs {
  /** @type {(Tab & {link: HTMLAnchorElement, body: HTMLElement}) | undefined} */
  current;

  /**
   * @param {string} label
   * @param {string} baseUrl
   * @param {Tab[]} tabs The first is the default.
   */
  constructor(label, baseUrl, tabs) {
    this.tabs = tabs.map((tab) => ({
      ...tab,
      link: h("a", { href: tab.id ? `${baseUrl}/${tab.id}` : baseUrl }, tab.title),
      body: h("div", { class: "tab", hidden: true }, tab.content),
    }));
    this.element = h(
      "div",
      {},
      h(
        "nav",
        { class: "tabs", "aria-label": label },
        this.tabs.map((tab) => tab.link),
      ),
      this.tabs.map((tab) => tab.body),
    );
  }

  /**
   * @param {string} id
   * @param {UrlParameters} parameters
   */
  show(id, parameters) {
    const previous = this.current;
    const hadFocus = previous?.body.contains(document.activeElement);
    this.current = this.tabs.find((tab) => tab.id === id) ?? this.tabs[0];
    for (const tab of this.tabs) {
      tab.body.hidden = tab !== this.current;
      setAttribute(tab.link, "aria-current", tab === this.current ? "page" : null);
    }
    this.rememberUrl();
    if (previous && previous !== this.current) {
      previous.view?.close();
      if (hadFocus) this.current?.link.focus();
      this.current?.link.scrollIntoView({ block: "nearest" });
    }
    this.current?.view?.open(parameters);
  }

  /** Returning to the current tab brings back its search. */
  rememberUrl() {
    if (this.current) this.current.link.href = location.hash;
  }
}
