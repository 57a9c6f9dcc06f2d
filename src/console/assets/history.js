// What was decided, newest first, with its reasons: the group's history.

import { h, badge, button, replace } from "./dom.js";
import { get, monitored } from "./api.js";
import { count, plural, time } from "./format.js";
import { chip } from "./map.js";

const PAGE = 30;
const MOST_KEPT = 300;
const MOST_TRIES = 5;
/** Of one decision; more are counted. */
const MOST_LINES = 8;

const GONE = {
  LEFT: "left",
  LEASE_EXPIRED: "its lease expired",
  REBALANCE_TIMEOUT: "it did not give shards back in time",
  NOT_SYNCHRONISED: "it did not come back to Redis's metadata",
  OWNERSHIP_VIOLATION: "it claimed shards that were not its own",
  EVICTED: "an operator evicted it",
};

/** A transition in words: text, and `{member}` where a member is meant. */
function words(one) {
  const member = { member: one.memberId };
  switch (one.type) {
    case "GROUP_CREATED": return [`the group was created with ${plural(one.shardCount, "shard")}`];
    case "MEMBER_JOINED": return [member, " joined"];
    case "MEMBER_REJOINED": return [member, " came back"];
    case "MEMBER_RESTARTED": return [member, " started over, having stopped everything"];
    case "MEMBER_SUPERSEDED": return [member, ` was superseded by another process; on hold: ${one.held || "nothing"}`];
    case "MEMBER_LEAVING": return [member, " leaves"];
    case "MEMBER_GONE": return [member, ` is gone: ${GONE[one.cause] || one.cause}; it held ${one.held || "nothing"}`];
    case "TARGET_CHANGED": return [one.members === 0 ? "nobody is left to own a shard" : `new target: ${plural(one.moved, "shard moves", "shards move")}, over ${plural(one.members, "member")}`];
    case "GRANTED": return [member, ` may read ${one.shards}`];
    case "RELEASED": return [member, ` gave back ${one.shards}`];
    case "CORRECTION_BEGUN": return [`Redis lost writes: correction round ${one.again ? "begins anew" : "begins"}, version ${count(one.observedMetadataVersion)} had been seen`];
    case "CORRECTION_ENDED": return ["correction round ended: everybody is on Redis's metadata again"];
    case "HELD": return ["on hold for ", member, `: ${one.shards}`];
    case "MIGRATION_STEP": return [`migration ${one.reshardingId}: ${String(one.step).toLowerCase().replaceAll("_", " ")}, ${one.state}, producers use ${plural(one.shardCount, "shard")}`];
    case "GROUP_STABLE": return ["the rebalance is over: every member reads exactly its target"];
    case "WARNING": return [`warning: ${one.message}`];
    case "RESTORED": return ["an operator put an older record back"];
    default: return [JSON.stringify(one)];
  }
}

export class History {
  constructor(group, tags) {
    Object.assign(this, { group, tags, entries: [], next: null });
    this.list = h("ol", { class: "timeline" });
    this.more = h("div", { class: "pager" });
    this.element = h("div", {}, this.list, this.more);
  }

  /** The newest entries, unless that version and state are there already. The coordinator shows an answer again for a second: what it says may be
   * older than what is known, so that it is asked again, some times, as a history can be lost. */
  async upTo({ metadataVersion, state }, options) {
    // That a group became stable moves no version.
    if (this.version !== metadataVersion || this.state !== state) {
      [this.version, this.state] = [metadataVersion, state];
      this.tries = MOST_TRIES;
    }
    if (this.tries <= 0) return;
    this.tries -= 1;
    await this.refresh(options);
    const newest = this.entries[0]?.entry;
    if (newest?.metadataVersion > metadataVersion || (newest?.metadataVersion === metadataVersion && newest.state === state)) this.tries = 0;
  }

  /** The newest entries; what was shown stays. */
  async refresh(options) {
    const found = await get(`${monitored(this.group, "history")}?limit=${PAGE}`, options);
    const newest = this.entries[0]?.id;
    const at = newest ? found.entries.findIndex((entry) => entry.id === newest) : -1;
    if (at === 0) return;
    if (at > 0) this.entries = [...found.entries.slice(0, at), ...this.entries].slice(0, MOST_KEPT);
    else {
      this.entries = found.entries;
      this.next = found.next;
    }
    this.show(newest);
  }

  async older() {
    if (!this.next) return;
    const last = this.entries[this.entries.length - 1]?.id;
    const found = await get(`${monitored(this.group, "history")}?limit=${PAGE}&before=${last ?? this.next}`);
    this.entries = [...this.entries, ...found.entries];
    this.next = found.next;
    this.show();
  }

  show(newest) {
    replace(this.list, this.entries.length ? this.entries.map((entry) => this.row(entry, newest !== undefined && isNewer(entry.id, newest))) : h("li", { class: "nothing" }, "Nothing is recorded yet."));
    replace(this.more, this.next ? button("Older", () => this.older().catch((error) => replace(this.more, error.message)), { "data-key": "history-older" }) : null);
  }

  row({ id, entry }, isNew) {
    const at = entry?.at ?? Number(id.split("-")[0]);
    const transitions = Array.isArray(entry?.transitions) ? entry.transitions : [];
    const lines = transitions.length
      ? transitions.slice(0, MOST_LINES).map((one) => h("li", { "data-type": one.type }, words(one).map((part) => (typeof part === "string" ? part : [chip(this.tags, part.member), " ", h("span", { class: "name" }, part.member)]))))
      : [h("li", {}, typeof entry === "object" && entry !== null && "state" in entry ? "the record moved on" : JSON.stringify(entry))];
    if (transitions.length > MOST_LINES) lines.push(h("li", { class: "quiet" }, `and ${count(transitions.length - MOST_LINES)} more`));
    return h("li", { class: isNew ? "changed" : "" },
      h("div", { class: "timeline-head" }, time(at), entry?.state ? badge(entry.state, stateKind(entry.state)) : null, entry?.metadataVersion === undefined ? null : h("small", { title: `version ${entry.metadataVersion}, group epoch ${entry.groupEpoch}, assignment epoch ${entry.assignmentEpoch}` }, `v${entry.metadataVersion}`)),
      h("ul", {}, lines));
  }
}

function isNewer(id, than) {
  const [ms, sequence] = id.split("-").map(Number);
  const [otherMs, otherSequence] = than.split("-").map(Number);
  return ms > otherMs || (ms === otherMs && sequence > otherSequence);
}

export function stateKind(state) {
  return { STABLE: "good", RECONCILING: "busy", ASSIGNING: "busy", EMPTY: "off" }[state] || "";
}
