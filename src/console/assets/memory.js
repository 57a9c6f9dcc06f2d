// Renders the Redis nodes that are full, are filling up or may evict messages, with their largest streams.

import { h } from "./dom.js";
import { nextStep } from "./next-step.js";
import { keyLine } from "./problems.js";
import { titleBadge } from "./status.js";

export function memoryProblems(nodes, session) {
  if (!nodes.length) return null;
  return h(
    "section",
    { class: "panel", "aria-label": "Redis memory" },
    h("div", { class: "panel-head" }, h("h2", {}, "Redis memory")),
    h(
      "ul",
      { class: "problems" },
      nodes.map((node) => nodeRow(node, session)),
    ),
  );
}

function nodeRow({ node, condition, problem, largestStreams }, session) {
  return h(
    "li",
    { "data-condition": condition, "data-severity": problem.severity },
    h("div", { class: "problem-head" }, titleBadge(problem)),
    h("p", { class: "message" }, problem.detail),
    // Its link would lead to this panel.
    problem.nextStep ? h("p", { class: "next-step" }, `${problem.nextStep.text}.`) : null,
    largestStreams.map((stream, at) => streamRow(stream, session, `${node}-${at}`)),
  );
}

function streamRow(stream, session, id) {
  const group = { stream: stream.streamPrefix, name: stream.consumerGroup };
  return h(
    "div",
    { class: "large-stream" },
    h("p", { class: "message" }, stream.detail),
    stream.key ? keyLine(stream.key, group) : null,
    nextStep(stream.nextStep, { group, session, id }),
  );
}
