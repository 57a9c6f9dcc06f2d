// Renders the Redis nodes that are close to maxmemory, with their largest streams.

import { h } from "./dom.js";
import { problemLine } from "./problems.js";

export function fillingNodes(nodes) {
  if (!nodes.length) return null;
  return h(
    "section",
    { class: "panel", "aria-label": "Redis memory" },
    h("div", { class: "panel-head" }, h("h2", {}, "Redis is filling up")),
    nodes.map(({ message, largestStreams }) => [
      problemLine({ severity: "ERROR", message }),
      largestStreams.map((stream) =>
        problemLine(stream, null, { stream: stream.streamPrefix, name: stream.consumerGroup }),
      ),
    ]),
  );
}
