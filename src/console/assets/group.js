// One group, worth watching: the map of its shards, its members, why it is not stable, and what was decided.

import { h, badge, button, panel, replace } from "./dom.js";
import { ApiError, get, monitored } from "./api.js";
import { noteNow } from "./clock.js";
import { ago, amount, count, duration, millis, plural, tick } from "./format.js";
import { groupModel, Tags } from "./model.js";
import { ShardMap } from "./map.js";
import { leaseSummary, Members } from "./members.js";
import { Reasons } from "./reasons.js";
import { History, stateKind } from "./history.js";
import { Migrations } from "./migrations.js";
import { Charts } from "./charts.js";
import { Reads } from "./live.js";
import { Messages } from "./messages.js";
import { mayWrite } from "./login.js";
import { plainly } from "./words.js";
import * as actions from "./actions.js";

/** After an event; events within that time are one refresh. */
const COALESCE_MS = 500;
/** What comes without events, such as how far a drain is, while something is going on; and while nothing is. */
const BUSY_MS = 1_000;
const CALM_MS = 3_000;
const OFFSETS_MS = 2_000;
/** Large groups are read less often: after a refresh it rests that many times as long as the refresh took, within limits. */
const REST = 2;
const LONGEST_REST_MS = 4_000;
const MOST_TRIES = 3;

export class GroupPage {
  constructor({ stream, name, session }) {
    this.group = { stream, name };
    this.title = `${name} of ${stream}`;
    this.session = session;
    this.abort = new AbortController();
    this.tags = new Tags();
    const write = mayWrite(session);
    this.head = h("div", { class: "group-head" });
    this.trouble = h("div", { role: "alert" });
    this.messages = new Messages(this.group);
    this.map = new ShardMap(this.tags, { onOpen: (shard) => this.messages.open(shard) });
    this.reasons = new Reasons(this.tags, { mayWrite: write });
    this.members = new Members(this.tags, { mayWrite: write, onEvict: (member) => actions.evict({ ...this.context(), member, readersLeft: this.model.members.some((other) => other.live && other.state !== "LEAVING" && other.id !== member.id) }) });
    this.history = new History(this.group, this.tags);
    this.migrations = new Migrations(this.group, this.tags, { mayWrite: write, onRollback: (migration) => actions.rollBack({ ...this.context(), migration }) });
    this.charts = new Charts();
    this.reads = new Reads();
    this.memberNote = h("span", { class: "quiet" });
    this.tools = h("div", { class: "tools" }, write ? [
      button("Change the shard count", () => actions.scale({ ...this.context(), shardCount: this.summary?.shardCount ?? 1 }), { "data-key": "scale" }),
      button("Delete the group", () => actions.removeGroup({ ...this.context(), liveMembers: this.summary?.liveMembers ?? 0, onDone: () => { if (!this.abort.signal.aborted) location.hash = "#/"; } }), { class: "quiet-button", "data-key": "delete" }),
    ] : null);
    this.stands = h("p", { class: "quiet", hidden: true }, "Below is what was recorded last. It stands until something can be recorded again.");
    this.body = h("div", { class: "group-body", hidden: true }, this.stands,
      h("div", { class: "watch" }, panel("Shards", this.map.element, null, { class: "panel shards" }), panel("Why", this.reasons.element, null, { class: "panel why" })),
      h("div", { class: "watch" }, panel("Members", this.members.element, [this.memberNote, this.members.search], { class: "panel members-panel" }), panel("Decisions", this.history.element, null, { class: "panel history" })),
      panel("Lag and throughput", this.charts.element),
      panel("Migrations", this.migrations.element),
      panel("Records", this.messages.element));
    this.element = h("div", { class: "group-page" },
      h("div", { class: "page-head" }, h("h1", {}, h("span", { class: "name" }, name), h("small", {}, " of ", stream)), this.tools),
      this.head, this.trouble, this.body);
  }

  context() {
    return { group: this.group, session: this.session, tags: this.tags, onDone: () => this.soon() };
  }

  start() {
    this.watch();
    this.watchOffsets();
  }

  stop() {
    this.abort.abort();
    this.wake?.();
  }

  event(event) {
    if (event.data.streamPrefix === this.group.stream && event.data.consumerGroup === this.group.name) this.soon();
  }

  /** Reads again, at most every half second. */
  soon() {
    this.asked = true;
    this.wake?.();
  }

  async watch() {
    const { signal } = this.abort;
    while (!signal.aborted) {
      this.asked = false;
      const begun = performance.now();
      if (!document.hidden) await this.refresh().catch((error) => this.failed(error));
      const took = performance.now() - begun;
      await this.pause(Math.max(COALESCE_MS, Math.min(took * REST, LONGEST_REST_MS)), false);
      if (!this.asked) await this.pause(Math.max((this.isBusy ? BUSY_MS : CALM_MS) - COALESCE_MS, 0), true);
    }
  }

  async watchOffsets() {
    const { signal } = this.abort;
    while (!signal.aborted) {
      const begun = performance.now();
      if (!document.hidden) {
        const offsets = await get(monitored(this.group, "offsets"), { signal }).catch(() => null);
        if (offsets && !signal.aborted) this.charts.update(offsets);
      }
      await new Promise((resolve) => setTimeout(resolve, Math.max(OFFSETS_MS, (performance.now() - begun) * 10)));
    }
  }

  pause(ms, interruptible) {
    return new Promise((resolve) => {
      const timer = setTimeout(resolve, ms);
      this.wake = interruptible || this.abort.signal.aborted ? () => { clearTimeout(timer); resolve(); } : null;
    });
  }

  async refresh() {
    const { signal } = this.abort;
    this.reads.begins();
    const read = (what) => get(monitored(this.group, ...what), { signal });
    const summary = await read([]);
    if (signal.aborted) return;
    this.summary = summary;
    this.tools.hidden = false;
    const last = summary.healthy ? null : await this.lastRecorded(read);
    if (signal.aborted) return;
    if (!summary.healthy && !last) {
      // What was known of it is no longer so.
      this.body.hidden = true;
      this.reads.succeeded();
      this.showHead(null);
      throw unhealthy(summary);
    }
    const [[assignments, members], actor] = await Promise.all([last ?? this.readState(read), read(["actor"])]);
    if (signal.aborted) return;
    noteNow(millis(members.readAt));
    this.model = groupModel(assignments, members);
    for (const member of this.model.members) this.tags.of(member.id);
    this.isBusy = assignments.state !== "STABLE" || this.model.counts.DRAINING > 0 || Boolean(summary.activeMigration);
    if (!last) replace(this.trouble);
    this.stands.hidden = !this.model.isBlocked;
    this.body.hidden = false;
    this.showHead(actor, assignments);
    this.map.update(this.model);
    this.reasons.update(assignments, this.model, undefined, summary.activeMigration && !this.model.isBlocked ? this.migrations.stalled : []);
    this.members.update(this.model, { reasons: assignments.reasons });
    replace(this.memberNote, leaseSummary(this.model));
    this.members.tick();
    const more = Promise.all([
      this.history.upTo(assignments, { signal }),
      this.migrationsDue(summary) ? this.migrations.refresh({ signal }) : null,
    ]);
    // What is the matter is said already.
    await (last ? more.catch(() => { this.migrationFacts = null; }) : more);
    this.reads.succeeded();
    if (last) throw unhealthy(summary);
  }

  /** What stands of a group of which only nothing can be recorded; `null`: its record cannot be used. */
  async lastRecorded(read) {
    const state = await this.readState(read).catch(() => null);
    return state?.[0].reasons?.some((row) => row.reason === "BLOCKED") ? state : null;
  }

  /** Shards and members are two answers: read again while something has changed in between. */
  async readState(read) {
    for (let tries = 1; ; tries += 1) {
      const [assignments, members] = await Promise.all([read(["assignments"]), read(["members"])]);
      if (assignments.metadataVersion === members.metadataVersion || tries === MOST_TRIES) return [assignments, members];
    }
  }

  /** While one runs, and when something has changed. */
  migrationsDue(summary) {
    const facts = `${summary.metadataVersion}|${summary.activeMigration}`;
    if (!summary.activeMigration && facts === this.migrationFacts) return false;
    this.migrationFacts = facts;
    return true;
  }

  failed(error) {
    if (this.abort.signal.aborted) return;
    if (error.status === 404) {
      this.body.hidden = true;
      this.tools.hidden = true;
      this.headFacts = null;
      replace(this.head);
      this.reads.succeeded();
    } else if (error instanceof ApiError) this.reads.failed(error);
    const text = error.code ? `${error.message} (${error.code})` : error.message;
    if (this.trouble.textContent !== text) replace(this.trouble, h("p", { class: "refusal" }, text));
  }

  /** What can be in `assignments` is taken from there, as the map and the reasons are: they must not contradict each other. */
  showHead(actor, assignments) {
    const { model } = this;
    const summary = assignments ? { ...this.summary, ...headOf(assignments) } : this.summary;
    const fact = (key, ...value) => h("div", {}, h("dt", {}, key), h("dd", {}, value));
    const facts = JSON.stringify([summary, actor]);
    if (facts === this.headFacts) return;
    this.headFacts = facts;
    const read = model ? model.shards.filter((shard) => shard.reads).length : null;
    replace(this.head,
      summary.healthy ? badge(summary.state, `big ${stateKind(summary.state)}`) : badge(summary.errorCode || "UNHEALTHY", "big bad"),
      summary.metadataSyncInProgress ? badge("correction round", "big bad") : null,
      summary.warnings?.length ? badge("needs a person", "big bad") : null,
      summary.activeMigration ? badge("migration runs", "big busy") : null,
      summary.healthy || assignments ? h("dl", { class: "facts" },
        fact("Shards", amount(summary.shardCount)), fact("Read", amount(read)), fact("Members", amount(summary.liveMembers)),
        fact("Version", h("span", { class: "number", title: `token ${summary.metadataToken}` }, String(summary.metadataVersion))),
        fact("Epochs", h("span", { class: "number", title: "group epoch, assignment epoch" }, `${summary.groupEpoch} / ${summary.assignmentEpoch}`)),
        fact("Written", ago(summary.updatedAt)),
        actor ? fact("Actor", h("span", { title: `revision ${actor.revision}, ${actor.turns} turns, ${actor.conflicts} conflicts, ${actor.unknownOutcomes} unknown outcomes` }, `${actor.state.toLowerCase().replaceAll("_", " ")}, mailbox ${count(actor.mailboxDepth)}, ${plural(actor.restarts, "restart")}${actor.lastTurnMs === null ? "" : `, last turn ${count(actor.lastTurnMs)} ms`}`)) : null,
        actor?.redisTimeBehindMs ? fact("Redis time", `${duration(actor.redisTimeBehindMs)} behind the record`) : null,
        actor && actor.running && !actor.inService && !assignments?.servedElsewhere ? fact("This instance", "has just begun, or was interrupted: it expires nobody for one lease") : null) : null);
  }

  /** Once a second. */
  tick() {
    if (!this.model) return;
    this.members.tick();
    this.reasons.tick();
    tick(this.head);
    tick(this.memberNote);
    tick(this.history.element);
    tick(this.migrations.element);
    if (this.isBusy || this.model.counts.HELD) this.map.update(this.model);
  }
}

function unhealthy({ message }) {
  return new Error(plainly(message || "the record cannot be used"));
}

function headOf({ state, shardCount, metadataVersion, groupEpoch, assignmentEpoch, updatedAt, metadataCorrection, grantedAssignments }) {
  return { state, shardCount, metadataVersion, groupEpoch, assignmentEpoch, updatedAt, metadataSyncInProgress: Boolean(metadataCorrection), liveMembers: Object.keys(grantedAssignments).length };
}
