// The one status of a group, which the coordinator decides.

import { h, badge } from "./dom.js";

/** The label and colour of each status, most urgent first. */
const STATUSES = {
  UNHEALTHY: ["unavailable", "bad"],
  DEGRADED: ["degraded", "bad"],
  STALE: ["stale", "bad"],
  SEEKING: ["seeking", "busy"],
  PAUSED: ["paused", "busy"],
  BEHIND: ["behind", "busy"],
  DEAD_LETTERS: ["dead letters", "busy"],
  WARNING: ["needs attention", "busy"],
  RESIZING: ["resizing", "off"],
  REBALANCING: ["rebalancing", "off"],
  NO_CONSUMERS: ["no consumers", "off"],
  OK: ["ok", "good"],
};

/** Returns a number that is lower for a more urgent status. */
export function statusRank(group) {
  return Object.keys(STATUSES).indexOf(group.status);
}

export function isBroken(group) {
  return STATUSES[group.status]?.[1] === "bad";
}

function pauseLabel({ controls }) {
  if (!controls?.pauses?.length) return null;
  return controls.pauses.some((pause) => !pause.shards && !pause.resumed) ? "paused" : "partly paused";
}

function labelAndKind(group) {
  if (!group.healthy) return [group.errorCode || "UNHEALTHY", "bad"];
  if (group.status === "PAUSED") return [pauseLabel(group) ?? "paused", "busy"];
  // Nothing shows that messages flow.
  if (group.status === "OK" && !group.flow?.total) return ["not sampled", "off"];
  return STATUSES[group.status] ?? ["unknown", "off"];
}

/** Renders the status as a badge, followed in plain text by what else is going on. */
export function statusOf(group, size = "") {
  const [label, kind] = labelAndKind(group);
  const others = [
    group.controls?.seek && "seeking",
    pauseLabel(group),
    group.warnings?.length && "needs attention",
    group.activeMigration && "resizing",
    group.metadataSyncInProgress && "metadata correction",
  ].filter((text) => text && text !== label);
  return [
    badge(label, `${size} ${kind}`),
    others.length ? [" ", h("span", { class: "muted" }, others.join(", "))] : null,
  ];
}
