// Reports the outcome of the latest change. It stays across pages, and moves nothing on them.

import { h, button, byId, replace } from "./dom.js";

/** The number of logouts so far. */
let logouts = 0;

/**
 * Returns the function that shows the outcome of a change that begins now. A reply can arrive after a logout,
 * and the next user of the screen must not see it.
 * @returns {typeof showOutcome}
 */
export function outcomeReporter() {
  const logoutsAtStart = logouts;
  return (title, content) => {
    if (logouts === logoutsAtStart) showOutcome(title, content);
  };
}

/** Removes the outcome at a logout, and drops those that are still to come. */
export function dropOutcomes() {
  logouts += 1;
  clearOutcome();
}

/**
 * @param {Content} title The change, as its dialog named it.
 * @param {Content} content
 */
function showOutcome(title, content) {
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
