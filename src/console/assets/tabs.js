// The tabs of a page. Each is a link, so reloading, the back button and the keyboard work as usual.

import { h, setAttribute } from "./dom.js";

export class Tabs {
  /**
   * Each of `tabs` is `{id, title, content, open?, close?}`, and the first is the default. `open` gets
   * the parameters in the URL whenever the tab is shown, and `close` is called when it is left.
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

  show(id, parameters) {
    const hadFocus = this.current?.body.contains(document.activeElement);
    const previous = this.current;
    this.current = this.tabs.find((tab) => tab.id === id) ?? this.tabs[0];
    for (const tab of this.tabs) {
      tab.body.hidden = tab !== this.current;
      setAttribute(tab.link, "aria-current", tab === this.current ? "page" : null);
    }
    // Returning to a tab brings back its search.
    this.current.link.href = location.hash;
    if (previous && previous !== this.current) {
      previous.close?.();
      if (hadFocus) this.current.link.focus();
      this.current.link.scrollIntoView({ block: "nearest" });
    }
    this.current.open?.(parameters);
  }
}
