// All groups: those that need a person first.

import { h, badge, button, replace, table } from "./dom.js";
import { get, monitored, path } from "./api.js";
import { ago, amount, count, duration, plural, tick } from "./format.js";
import { totals } from "./model.js";
import { stateKind } from "./history.js";
import { Reads } from "./live.js";
import { plainly } from "./words.js";

const PAGE = 25;
const GROUPS_MS = 3_000;
const DETAILS_MS = 5_000;
const AT_ONCE = 3;

export class OverviewPage {
  constructor() {
    this.title = "Groups";
    this.page = 0;
    this.details = new Map();
    /** What groups need a person for, where nothing is wrong with their records. */
    this.needs = new Map();
    this.asked = new Set();
    this.missing = [];
    this.instance = h("div", { class: "instance" });
    this.trouble = h("div", { class: "trouble" });
    this.list = h("div");
    this.pager = h("div", { class: "pager" });
    this.search = h("input", { type: "search", placeholder: "Filter", "aria-label": "Filter groups by name", on: { input: () => { this.page = 0; this.show(); } } });
    this.element = h("div", { class: "overview" }, h("div", { class: "page-head" }, h("h1", {}, "Groups"), this.search), this.trouble, this.list, this.pager, this.instance);
    this.abort = new AbortController();
    this.reads = new Reads();
  }

  start() {
    this.loop(GROUPS_MS, () => this.refresh());
    this.loop(DETAILS_MS, () => this.readDetails(this.shown ?? []));
  }

  stop() {
    this.abort.abort();
  }

  /** Again and again while the page is looked at; what takes long is asked for less often. */
  async loop(pause, work) {
    const { signal } = this.abort;
    while (!signal.aborted) {
      const begun = performance.now();
      if (!document.hidden) await work().catch((error) => this.failed(error));
      // Time that passed without an answer was no work for anybody.
      await this.wait(this.reads.outage ? pause : Math.max(pause, (performance.now() - begun) * 5));
    }
  }

  wait(ms) {
    return new Promise((resolve) => {
      const timer = setTimeout(done, ms);
      const { signal } = this.abort;
      function done() {
        clearTimeout(timer);
        signal.removeEventListener("abort", done);
        resolve();
      }
      signal.addEventListener("abort", done);
    });
  }

  failed(error) {
    if (this.abort.signal.aborted) return;
    this.refusal = error;
    this.reads.failed(error);
    this.showTrouble();
  }

  async refresh() {
    const { signal } = this.abort;
    this.reads.begins();
    const [list, health] = await Promise.all([get("monitoring/groups", { signal }).catch((error) => error), get("monitoring/health", { signal })]);
    if (signal.aborted) return;
    this.health = health;
    if (list instanceof Error) {
      this.refusal = list;
      this.reads.failed(list);
    } else {
      this.refusal = null;
      this.reads.succeeded();
      this.groups = list.groups;
      this.missing = list.missing;
    }
    this.show();
    this.readNeeds();
  }

  /** Groups that keep a change of the shard count from its end, because nobody reads for them or gets further: one answer for each stream tells. */
  async readNeeds() {
    if (this.readsNeeds || !this.groups) return;
    this.readsNeeds = true;
    const changing = new Map(this.groups.filter((group) => group.healthy && group.activeMigration).map((group) => [name(group), group]));
    const needs = new Map();
    for (const group of new Map([...changing.values()].map((one) => [one.streamPrefix, one])).values()) {
      const found = await get(monitored({ stream: group.streamPrefix, name: group.consumerGroup }, "migrations"), { signal: this.abort.signal }).catch(() => null);
      const running = found?.migrations.find((row) => row.reshardingId === found.activeReshardingId);
      const waits = running?.drain.flatMap((row) => row.waitsFor) ?? [];
      // One that no coordinator knows has no row of its own.
      const stranger = waits.find((wait) => !wait.coordinated && wait.undelivered + wait.pending)?.consumerGroup;
      if (stranger) needs.set(name(group), { stranger });
      for (const wait of waits) {
        const waiting = name({ streamPrefix: group.streamPrefix, consumerGroup: wait.consumerGroup });
        const records = (needs.get(waiting)?.records ?? 0) + wait.undelivered + wait.pending;
        const isUnread = changing.get(waiting)?.liveMembers === 0;
        if (wait.coordinated && records && (isUnread || wait.stillSince)) needs.set(waiting, { records, isUnread, wayBack: running.canBeRolledBack !== false && running.state !== "ROLLING_BACK" });
      }
    }
    this.readsNeeds = false;
    if (this.abort.signal.aborted) return;
    this.needs = needs;
    this.show();
  }

  /** Actor and lag of groups, a few at a time; each is shown when it is there. */
  async readDetails(groups) {
    const { signal } = this.abort;
    const todo = groups.filter((group) => !this.asked.has(name(group)));
    for (const group of todo) this.asked.add(name(group));
    const worker = async () => {
      for (;;) {
        const group = todo.shift();
        if (!group || signal.aborted) return;
        const key = { stream: group.streamPrefix, name: group.consumerGroup };
        const [actor, offsets] = await Promise.all([
          get(monitored(key, "actor"), { signal }).catch(() => null),
          group.healthy ? get(monitored(key, "offsets"), { signal }).catch(() => null) : null,
        ]);
        if (signal.aborted) return;
        this.details.set(name(group), { actor, totals: offsets && totals(offsets) });
        this.asked.delete(name(group));
        this.show();
      }
    };
    await Promise.all(Array.from({ length: AT_ONCE }, worker));
  }

  event() {
    clearTimeout(this.soon);
    this.soon = setTimeout(() => this.refresh().catch((error) => this.failed(error)), 400);
  }

  show() {
    this.showHealth();
    this.showTrouble();
    if (!this.groups) return;
    const wanted = this.search.value.toLowerCase();
    const found = this.groups
      .filter((group) => !wanted || name(group).toLowerCase().includes(wanted))
      .sort((a, b) => this.weight(a) - this.weight(b) || (name(a) < name(b) ? -1 : 1));
    const pages = Math.max(1, Math.ceil(found.length / PAGE));
    this.page = Math.min(this.page, pages - 1);
    this.shown = found.slice(this.page * PAGE, (this.page + 1) * PAGE);
    this.search.hidden = this.groups.length <= 8 && !wanted;
    this.readDetails(this.shown.filter((group) => !this.details.has(name(group))));
    const facts = JSON.stringify([this.shown, this.shown.map((group) => [this.details.get(name(group)), this.needs.get(name(group))]), pages, wanted]);
    if (facts === this.facts) return;
    this.facts = facts;
    const columns = ["Group", "State", { name: "Shards", class: "right" }, { name: "Members", class: "right" }, { name: "Lag", class: "right" }, "Migration", "Actor", "Last written"];
    replace(this.list, found.length ? table("Groups", columns, this.shown.map((group) => ({ key: name(group), class: group.healthy ? "" : "broken", cells: this.cells(group) })), { class: "cards groups" })
      : h("p", { class: "nothing" }, wanted ? "No group has that in its name." : "There is no group yet. An operator creates a stream with its groups: rsc create STREAM."));
    const turn = (by) => () => {
      this.page += by;
      this.show();
    };
    replace(this.pager, pages > 1 ? [button("Previous", turn(-1), { disabled: this.page === 0, "data-key": "groups-previous" }), h("span", {}, `page ${count(this.page + 1)} of ${count(pages)}, ${plural(found.length, "group")}`), button("Next", turn(1), { disabled: this.page === pages - 1, "data-key": "groups-next" })] : null);
  }

  showTrouble() {
    const facts = JSON.stringify([this.missing, this.refusal?.message]);
    if (facts === this.troubleFacts) return;
    this.troubleFacts = facts;
    replace(this.trouble, this.refusal ? h("p", { class: "refusal" }, this.refusal.message) : null, this.missing.map((key) => h("div", { class: "missing" }, badge("MISSING", "bad"), missingName(key), h("p", {}, "The index names this record, and it is gone: the group is out of service until somebody restores the record, or deletes the group."))));
  }

  cells(group) {
    const details = this.details.get(name(group));
    const wanted = Object.values(group.targetAssignmentSummary).reduce((sum, one) => sum + one, 0);
    const owned = Object.values(group.currentAssignmentSummary).reduce((sum, one) => sum + one, 0);
    return [
      h("a", { href: `#/group/${path(group.streamPrefix, group.consumerGroup)}`, class: "group-link", "data-key": `group-${name(group)}` }, h("span", { class: "name" }, group.consumerGroup), h("small", {}, " of ", group.streamPrefix)),
      group.healthy ? [badge(group.state, stateKind(group.state)), group.metadataSyncInProgress ? badge("correction round", "bad") : null, warning(group), this.need(group)]
        : [badge(group.errorCode || "UNHEALTHY", "bad"), h("p", { class: "refusal" }, plainly(group.message || ""))],
      group.healthy ? [amount(group.shardCount), group.state === "RECONCILING" ? h("small", { title: "shards that members read, of those in the target" }, `${count(owned)} of ${count(wanted)} read`) : null] : unknown(),
      group.healthy ? amount(group.liveMembers) : unknown(),
      details === undefined ? h("span", { class: "quiet" }, "…") : details.totals ? amount(details.totals.lag, { atLeast: details.totals.atLeast }) : unknown(),
      group.activeMigration ? badge("running", "busy") : h("span", { class: "quiet" }, "none"),
      this.actor(details),
      group.healthy ? ago(group.updatedAt) : unknown(),
    ];
  }

  need(group) {
    const need = this.needs.get(name(group));
    const lag = group.liveMembers === 0 ? this.details.get(name(group))?.totals?.lag : 0;
    if (!need && lag) return h("p", { class: "message" }, `Nobody reads for it: ${plural(lag, "record waits", "records wait")}.`);
    if (need?.stranger) return h("p", { class: "refusal" }, "The change of the shard count waits for ", h("span", { class: "name" }, need.stranger), ", which no coordinator knows: the group's page says what helps.");
    if (need && !need.isUnread) return h("p", { class: "refusal" }, "The change of the shard count stands still: the group's page says whom it waits for.");
    return need ? h("p", { class: "refusal" }, `Nobody reads for it, and the change of the shard count waits for ${plural(need.records, "record")} of removed shards: start a consumer${need.wayBack ? ", roll the change back," : ""} or delete the group if nobody needs it, and then remove it from these shards with XGROUP DESTROY.`) : null;
  }

  /** Those that need a person first, then those that are changing, then those that nobody reads. */
  weight(group) {
    if (!group.healthy) return 0;
    if (this.needs.has(name(group)) || group.metadataSyncInProgress || group.warnings?.length) return 1;
    return group.state === "RECONCILING" || group.state === "ASSIGNING" || group.activeMigration ? 2 : group.liveMembers === 0 ? 3 : 4;
  }

  actor(details) {
    if (details === undefined) return h("span", { class: "quiet" }, "…");
    const { actor } = details;
    if (!actor) return unknown();
    const kind = actor.state === "UNHEALTHY" ? "bad" : actor.state === "NOT_RUNNING" ? "off" : "good";
    return [
      badge(actor.state.toLowerCase().replaceAll("_", " "), kind),
      actor.running ? h("small", { title: `revision ${actor.revision}, ${actor.turns} turns, ${actor.conflicts} conflicts, ${actor.unknownOutcomes} unknown outcomes` },
        `mailbox ${count(actor.mailboxDepth)} · rev ${actor.revision ?? "unknown"} · tick `, actor.lastTickAt ? ago(actor.lastTickAt) : "none due yet",
        actor.restarts ? h("strong", {}, ` · ${plural(actor.restarts, "restart")}`) : " · 0 restarts") : null,
      actor.running && !actor.inService ? h("small", {}, "out of service: nobody is expired for one lease") : null,
    ];
  }

  showHealth() {
    const { health } = this;
    if (!health) return;
    const facts = [
      ["Version", health.version], ["Instance", health.instanceId], ["Up for", duration(health.uptimeMs)],
      ["Store", `${health.store.kind}${health.store.reachable ? "" : ", does not answer"}`], ["Groups", health.groupCount === null ? "unknown" : count(health.groupCount)],
      health.unreplicatedGroups ? ["Groups without enough replicas", count(health.unreplicatedGroups)] : null,
    ].filter(Boolean);
    const kind = { UP: "good", DEGRADED: "bad", TERMINATING: "busy" }[health.status] || "";
    this.element.classList.toggle("degraded", health.status !== "UP");
    replace(this.instance, h("section", { class: "panel", "aria-label": "This instance" },
      h("div", { class: "panel-head" }, h("h2", {}, "This instance"), badge(health.status, kind)),
      health.reason ? h("p", { class: "refusal" }, plainly(health.reason)) : null,
      h("dl", { class: "facts" }, facts.map(([key, value]) => h("div", {}, h("dt", {}, key), h("dd", {}, value))))));
  }

  tick() {
    tick(this.element);
  }
}

function warning({ warnings = [] }) {
  if (!warnings.length) return null;
  return [badge("needs a person", "bad"), h("p", { class: "refusal" }, "A consumer does not do as it is told: the group's page says who, and what helps.")];
}

function unknown() {
  return h("span", { class: "unknown" }, "unknown");
}

/** The key has both names; where there is but one way to read them it leads to the group's page. */
function missingName(key) {
  const names = /\{([^{}]*)\}/.exec(key)?.[1].split(":") ?? [];
  return names.length === 2 ? h("a", { class: "name", href: `#/group/${path(...names)}`, "data-key": `missing-${key}` }, key) : h("span", { class: "name" }, key);
}

function name(group) {
  return `${group.streamPrefix}/${group.consumerGroup}`;
}

