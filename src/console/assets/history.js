// The group's event history, newest first.

import { h, badge, button, errorLine } from "./dom.js";
import { get, monitoringPath } from "./api.js";
import { count, plural } from "./format.js";
import { namedChip } from "./map.js";
import { CAUSES, compareIds, idMillis, migrationState } from "./model.js";
import { time } from "./times.js";
import { update } from "./update.js";

/** @import { MemberTags } from "./model.js" */

/**
 * The API does not specify the content of an entry. A transition has only the fields of its `type`.
 * @typedef {Record<"type" | "memberId" | "held" | "cause" | "shards" | "reshardingId" | "state" | "step" |
 *   "message", string>
 *   & Record<"shardCount" | "members" | "moved" | "observedMetadataVersion" | "watermark", number>
 *   & Record<"again" | "overridden", boolean>} Transition
 */
/**
 * @typedef {{at?: string, state?: string, metadataVersion?: number, groupEpoch?: number,
 *   assignmentEpoch?: number, transitions?: Transition[]}} Entry
 */
/** @typedef {{id: string, entry: Entry | null}} Row */
/** @typedef {{entries: Row[], next?: Maybe<string>}} HistoryPage */

const PAGE_SIZE = 30;
const MAX_ENTRIES = 300;
const MAX_ATTEMPTS = 5;
/** The number of transitions shown per entry. */
const MAX_TRANSITIONS = 8;

/**
 * Describes a transition as a list of strings and `{member}` references.
 * @param {Transition} item
 * @returns {(string | {member: string})[]}
 */
function describe(item) {
  const member = { member: item.memberId };
  switch (item.type) {
    case "GROUP_CREATED":
      return [`the group was created with ${plural(item.shardCount, "shard")}`];
    case "MEMBER_JOINED":
      return [member, " joined"];
    case "MEMBER_REJOINED":
      return [member, " rejoined"];
    case "MEMBER_RESTARTED":
      return [member, " restarted"];
    case "MEMBER_SUPERSEDED":
      return [member, ` was superseded by another process; shard hold: ${item.held || "nothing"}`];
    case "MEMBER_LEAVING":
      return [member, " started leaving"];
    case "MEMBER_GONE":
      return [
        member,
        ` was removed: ${CAUSES[item.cause] || item.cause}; it owned ${item.held || "nothing"}`,
      ];
    case "TARGET_CHANGED":
      return [
        item.members === 0
          ? "no members are left to own shards"
          : `new target assignment: ${plural(item.moved, "shard moves", "shards move")} across ${plural(item.members, "member")}`,
      ];
    case "GRANTED":
      return [member, ` was granted ${item.shards}`];
    case "RELEASED":
      return [member, ` released ${item.shards}`];
    case "CORRECTION_BEGUN":
      return [
        `metadata correction ${item.again ? "restarted" : "started"} (a client reported version ${count(item.observedMetadataVersion)})`,
      ];
    case "CORRECTION_ENDED":
      return ["metadata correction completed"];
    case "HELD":
      return ["shard hold for ", member, `: ${item.shards}`];
    case "MIGRATION_STEP":
      return [
        `migration ${item.reshardingId} is ${migrationState(item.state)} after step ${item.step}; producers use ${plural(item.shardCount, "shard")}`,
      ];
    case "WATERMARK_RAISED":
      return [
        item.overridden
          ? `an operator gave up key order for the resize with epoch ${item.watermark}`
          : `messages before epoch ${item.watermark} are finished`,
      ];
    case "CONTROLS_CHANGED":
      return [item.message];
    case "GROUP_STABLE":
      return ["rebalance completed"];
    case "WARNING":
      return [`warning: ${item.message}`];
    case "RESTORED":
      return ["metadata was restored from a backup"];
    default:
      return [JSON.stringify(item)];
  }
}

export class History {
  /** @type {Row[]} */
  entries = [];
  hasOlder = false;
  /** The version and state that `catchUp` waits for. */
  #awaited = "";
  tries = 0;
  list = h("ol", { class: "timeline" });
  more = h("div", { class: "pager" });
  element = h("div", {}, this.list, this.more);

  /**
   * @param {GroupName} group
   * @param {MemberTags} tags
   */
  constructor(group, tags) {
    this.group = group;
    this.tags = tags;
  }

  /**
   * Refreshes until the history reaches the given version and state. Responses are cached for a
   * second, so this may take several calls. Attempts are limited because entries can be lost.
   * @param {Api.Assignments} assignments
   * @param {AbortSignal} signal
   */
  async catchUp({ metadataVersion, state }, signal) {
    // Becoming stable changes the state but not the version.
    const awaited = `${metadataVersion} ${state}`;
    if (awaited !== this.#awaited) {
      this.#awaited = awaited;
      this.tries = MAX_ATTEMPTS;
    }
    if (this.tries <= 0) return;
    this.tries -= 1;
    await this.refresh(signal);
    const newest = this.entries[0]?.entry;
    if (
      (newest?.metadataVersion ?? 0) > metadataVersion ||
      (newest?.metadataVersion === metadataVersion && newest.state === state)
    )
      this.tries = 0;
  }

  /**
   * Prepends new entries.
   * @param {AbortSignal} signal
   */
  async refresh(signal) {
    /** @type {HistoryPage} */
    const page = await get(`${monitoringPath(this.group, "history")}?limit=${PAGE_SIZE}`, { signal });
    const newest = this.entries[0]?.id;
    const at = page.entries.findIndex((entry) => entry.id === newest);
    if (at === 0) return;
    const entries = at > 0 ? [...page.entries.slice(0, at), ...this.entries] : page.entries;
    this.hasOlder = at > 0 ? this.hasOlder || entries.length > MAX_ENTRIES : Boolean(page.next);
    this.entries = entries.slice(0, MAX_ENTRIES);
    this.show(newest);
  }

  async loadOlder() {
    const last = this.entries.at(-1);
    /** @type {HistoryPage} */
    const page = await get(`${monitoringPath(this.group, "history")}?limit=${PAGE_SIZE}&before=${last?.id}`);
    if (last !== this.entries.at(-1)) return;
    this.entries = [...this.entries, ...page.entries];
    this.hasOlder = Boolean(page.next);
    this.show();
  }

  /** @param {string} [newest] The entries after this one are marked as new. */
  show(newest) {
    const rows = this.entries.map((row) =>
      this.row(row, newest !== undefined && compareIds(row.id, newest) > 0),
    );
    update(this.list, rows.length ? rows : h("li", { class: "placeholder" }, "No events are recorded."));
    const older = () => this.loadOlder().catch((error) => update(this.more, errorLine(error)));
    update(this.more, this.hasOlder && button("Older", older));
  }

  /**
   * @param {Row} row
   * @param {boolean} isNew
   */
  row({ id, entry }, isNew) {
    const at = entry?.at ?? idMillis(id);
    const state = entry?.state ? badge(entry.state, stateKind(entry.state)) : null;
    return h(
      "li",
      { class: isNew ? "changed" : "", "data-key": id },
      h("div", { class: "timeline-head" }, time(at), state, versionLabel(entry)),
      h("ul", {}, this.lines(entry)),
    );
  }

  /**
   * Renders a list item per transition. Redis may hold any JSON value in place of an entry.
   * @param {Entry | null} entry
   */
  lines(entry) {
    const transitions = Array.isArray(entry?.transitions) ? entry.transitions : [];
    if (!transitions.length) {
      return h("li", {}, entry?.state === undefined ? JSON.stringify(entry) : "metadata updated");
    }
    const render = (/** @type {string | {member: string}} */ part) =>
      typeof part === "string" ? part : namedChip(this.tags, part.member);
    const lines = transitions
      .slice(0, MAX_TRANSITIONS)
      .map((transition) => h("li", { "data-type": transition.type }, describe(transition).map(render)));
    if (transitions.length > MAX_TRANSITIONS) {
      lines.push(h("li", { class: "muted" }, `and ${count(transitions.length - MAX_TRANSITIONS)} more`));
    }
    return lines;
  }
}

/** @param {Entry | null} entry */
function versionLabel(entry) {
  if (entry?.metadataVersion === undefined) return null;
  const { metadataVersion, groupEpoch, assignmentEpoch } = entry;
  const title = `version ${metadataVersion}, group epoch ${groupEpoch}, assignment epoch ${assignmentEpoch}`;
  return h("small", { title }, `v${metadataVersion}`);
}

/** @param {string} state */
function stateKind(state) {
  return { STABLE: "good", RECONCILING: "ongoing", ASSIGNING: "ongoing", EMPTY: "off" }[state] || "";
}
