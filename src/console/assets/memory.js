// Renders the memory of the Redis nodes, and for those with a problem their largest streams.

import { h, fact, panel } from "./dom.js";
import { bytes } from "./format.js";
import { nextStep } from "./next-step.js";
import { keyLine } from "./problems.js";
import { titleBadge } from "./status.js";

/**
 * @param {Api.MemoryProblem[]} problems
 * @param {Api.SessionResponse} session
 * @param {Api.StreamList["memory"]} [nodes]
 */
export function memoryPanel(problems, session, nodes) {
  if (!problems.length && !nodes?.length) return null;
  const usage = nodes?.map(({ node, usedBytes, maxBytes }) => {
    const limit = maxBytes
      ? ` of ${bytes(maxBytes)} (${Math.round((usedBytes / maxBytes) * 100)}%)`
      : ", no maxmemory";
    return fact(node, bytes(usedBytes) + limit);
  });
  return panel("Redis memory", [
    usage && h("dl", { class: "facts" }, usage),
    h(
      "ul",
      { class: "problems" },
      problems.map((problem) => nodeRow(problem, session)),
    ),
  ]);
}

/**
 * @param {Api.MemoryProblem} memoryProblem
 * @param {Api.SessionResponse} session
 */
function nodeRow({ node, condition, problem, largestStreams }, session) {
  return h(
    "li",
    { "data-condition": condition, "data-severity": problem.severity, "data-key": `${node} ${condition}` },
    h("div", { class: "problem-head" }, titleBadge(problem)),
    h("p", { class: "message" }, problem.detail),
    // Its link would lead to this panel.
    problem.nextStep && h("p", { class: "next-step" }, `${problem.nextStep.text}.`),
    largestStreams.map((stream) => streamRow(stream, session)),
  );
}

/**
 * @param {Api.LargeStream} stream
 * @param {Api.SessionResponse} session
 */
function streamRow(stream, session) {
  const group = { stream: stream.streamPrefix, name: stream.consumerGroup ?? "" };
  return h(
    "div",
    { class: "large-stream", "data-key": stream.streamPrefix },
    h("p", { class: "message" }, stream.detail),
    stream.key && keyLine(stream.key, group),
    nextStep(stream.nextStep, { group, session }),
  );
}
