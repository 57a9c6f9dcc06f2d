// Reports the outcome of the latest change. It stays across pages, and moves nothing on them.

import { h, button, byId, replace } from "./dom.js";

/**
 * @param {Content} title The change, as its dialog named it.
 * @param {Content} content
 */
export function showOutcome(title, content) {
  replace(
    byId("outcome"),
    h(
      "div",
      { class: "panel-head" },
      h("strong", {}, title),
      button("Dismiss", clearOutcome, { class: "small" }),
    ),
    h("div", { class: "outcome" }, content),
  );
}

export function clearOutcome() {
  replace(byId("outcome"));
}

/**
 * Renders the warnings of a plan or a result.
 * @param {{warnings?: string[]}} result
 */
export function warnings(result) {
  return result.warnings?.map((text) => h("p", { class: "warning" }, `Warning: ${text}.`));
}
