// The list of all groups, with those that need attention first.

import { h, badge, button, replace, table } from "./dom.js";
import { get, getAll, monitoringPath, path } from "./api.js";
import { ago, amount, count, duration, plural, tick } from "./format.js";
import { totals } from "./model.js";
import { stateKind } from "./history.js";
import { controlBadges } from "./controls.js";
import { PollStatus } from "./live.js";

const PAGE_SIZE = 25;
const GROUPS_MS = 3_000;
const DETAILS_MS = 5_000;
const MAX_CONCURRENT_FETCHES = 3;

export class OverviewPage {
  constructor() {
    this.title = "Groups";
    this.page = 0;
    this.details = new Map();
    /** Migration blockers by group name. */
    this.blockers = new Map();
    this.inFlight = new Set();
    this.missing = [];
    this.instance = h("div", { class: "instance" });
    this.errorBox = h("div");
    this.list = h("div");
    this.pager = h("div", { class: "pager" });
    this.search = h("input", { type: "search", placeholder: "Filter", "aria-label": "Filter groups by name", on: { input: () => { this.page = 0; this.show(); } } });
    this.element = h("div", { class: "overview" }, h("div", { class: "page-head" }, h("h1", {}, "Groups"), this.search), this.errorBox, this.list, this.pager, this.instance);
    this.abort = new AbortController();
    this.polling = new PollStatus();
  }

  start() {
    this.loop(GROUPS_MS, () => this.refresh());
    this.loop(DETAILS_MS, () => this.readDetails(this.shown ?? []));
  }

  stop() {
    this.abort.abort();
  }

  /** Repeats `work` while the tab is visible, backing off in proportion to its duration. */
  async loop(interval, work) {
    const { signal } = this.abort;
    while (!signal.aborted) {
      const startedAt = performance.now();
      if (!document.hidden) await work().catch((error) => this.failed(error));
      // A timeout does not indicate server load, so it does not extend the interval.
      await this.wait(this.polling.outage ? interval : Math.max(interval, (performance.now() - startedAt) * 5));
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
    this.error = error;
    this.polling.failed(error);
    this.showErrors();
  }

  async refresh() {
    const { signal } = this.abort;
    this.polling.started();
    const [list, health] = await Promise.all([getAll("monitoring/groups", { signal }).catch((error) => error), get("monitoring/health", { signal })]);
    if (signal.aborted) return;
    this.health = health;
    if (list instanceof Error) {
      this.error = list;
      this.polling.failed(list);
    } else {
      this.error = null;
      this.polling.succeeded();
      this.groups = list.groups;
      this.missing = list.missing;
    }
    this.show();
    this.readBlockers();
  }

  /** Finds the groups that block a migration, with one request per migrating stream. */
  async readBlockers() {
    if (this.readingBlockers || !this.groups) return;
    this.readingBlockers = true;
    const migrating = new Map(this.groups.filter((group) => group.healthy && group.activeMigration).map((group) => [name(group), group]));
    const blockers = new Map();
    for (const group of new Map([...migrating.values()].map((item) => [item.streamPrefix, item])).values()) {
      const found = await get(monitoringPath({ stream: group.streamPrefix, name: group.consumerGroup }, "migrations"), { signal: this.abort.signal }).catch(() => null);
      const running = found?.migrations.find((row) => row.reshardingId === found.activeReshardingId);
      const waits = running?.drain.flatMap((row) => row.waitsFor) ?? [];
      // An unmanaged group has no row, so report it on the group that was queried.
      const unmanaged = waits.find((wait) => !wait.coordinated && wait.undelivered + wait.pending)?.consumerGroup;
      if (unmanaged) blockers.set(name(group), { unmanaged });
      for (const wait of waits) {
        const waiting = name({ streamPrefix: group.streamPrefix, consumerGroup: wait.consumerGroup });
        const backlog = (blockers.get(waiting)?.backlog ?? 0) + wait.undelivered + wait.pending;
        const hasNoMembers = migrating.get(waiting)?.liveMembers === 0;
        if (wait.coordinated && backlog && (hasNoMembers || wait.stillSince)) blockers.set(waiting, { backlog, hasNoMembers, canRollBack: running.canBeRolledBack !== false && running.state !== "ROLLING_BACK" });
      }
    }
    this.readingBlockers = false;
    if (this.abort.signal.aborted) return;
    this.blockers = blockers;
    this.show();
  }

  /** Fetches actor status and lag for `groups`, rendering each result as it arrives. */
  async readDetails(groups) {
    const { signal } = this.abort;
    const todo = groups.filter((group) => !this.inFlight.has(name(group)));
    for (const group of todo) this.inFlight.add(name(group));
    const worker = async () => {
      for (;;) {
        const group = todo.shift();
        if (!group || signal.aborted) return;
        const key = { stream: group.streamPrefix, name: group.consumerGroup };
        const [actor, offsets] = await Promise.all([
          get(monitoringPath(key, "actor"), { signal }).catch(() => null),
          group.healthy ? get(monitoringPath(key, "offsets"), { signal }).catch(() => null) : null,
        ]);
        if (signal.aborted) return;
        this.details.set(name(group), { actor, totals: offsets && totals(offsets) });
        this.inFlight.delete(name(group));
        this.show();
      }
    };
    await Promise.all(Array.from({ length: MAX_CONCURRENT_FETCHES }, worker));
  }

  event() {
    clearTimeout(this.refreshTimer);
    this.refreshTimer = setTimeout(() => this.refresh().catch((error) => this.failed(error)), 400);
  }

  show() {
    this.showHealth();
    this.showErrors();
    if (!this.groups) return;
    const wanted = this.search.value.toLowerCase();
    const found = this.groups
      .filter((group) => !wanted || name(group).toLowerCase().includes(wanted))
      .sort((a, b) => this.sortRank(a) - this.sortRank(b) || (name(a) < name(b) ? -1 : 1));
    const pages = Math.max(1, Math.ceil(found.length / PAGE_SIZE));
    this.page = Math.min(this.page, pages - 1);
    this.shown = found.slice(this.page * PAGE_SIZE, (this.page + 1) * PAGE_SIZE);
    this.search.hidden = this.groups.length <= 8 && !wanted;
    this.readDetails(this.shown.filter((group) => !this.details.has(name(group))));
    const renderKey = JSON.stringify([this.shown, this.shown.map((group) => [this.details.get(name(group)), this.blockers.get(name(group))]), pages, wanted]);
    if (renderKey === this.renderKey) return;
    this.renderKey = renderKey;
    const columns = ["Group", "State", { name: "Shards", class: "right" }, { name: "Members", class: "right" }, { name: "Lag", class: "right" }, "Migration", "Actor", "Updated"];
    replace(this.list, found.length ? table("Groups", columns, this.shown.map((group) => ({ key: name(group), class: group.healthy ? "" : "broken", cells: this.cells(group) })), { class: "cards groups" })
      : h("p", { class: "placeholder" }, wanted ? "No groups match the filter." : "No groups yet. Create one with rsc create STREAM."));
    const changePage = (by) => () => {
      this.page += by;
      this.show();
    };
    replace(this.pager, pages > 1 ? [button("Previous", changePage(-1), { disabled: this.page === 0, "data-key": "groups-previous" }), h("span", {}, `page ${count(this.page + 1)} of ${count(pages)}, ${plural(found.length, "group")}`), button("Next", changePage(1), { disabled: this.page === pages - 1, "data-key": "groups-next" })] : null);
  }

  showErrors() {
    const renderKey = JSON.stringify([this.missing, this.error?.message]);
    if (renderKey === this.errorKey) return;
    this.errorKey = renderKey;
    replace(this.errorBox, this.error ? h("p", { class: "error" }, this.error.message) : null, this.missing.map((key) => h("div", { class: "missing" }, badge("MISSING", "bad"), missingName(key), h("p", {}, "This group's metadata is missing. Heartbeats are rejected until it is restored or the group is deleted."))));
  }

  cells(group) {
    const details = this.details.get(name(group));
    const wanted = Object.values(group.targetAssignmentSummary).reduce((sum, item) => sum + item, 0);
    const owned = Object.values(group.currentAssignmentSummary).reduce((sum, item) => sum + item, 0);
    return [
      h("a", { href: `#/group/${path(group.streamPrefix, group.consumerGroup)}`, class: "group-link", "data-key": `group-${name(group)}` }, h("span", { class: "name" }, group.consumerGroup), h("small", {}, " of ", group.streamPrefix)),
      group.healthy ? [badge(group.state, stateKind(group.state)), controlBadges(group), group.metadataSyncInProgress ? badge("metadata correction", "bad") : null, warning(group), this.blocker(group)]
        : [badge(group.errorCode || "UNHEALTHY", "bad"), h("p", { class: "error" }, group.message)],
      group.healthy ? [amount(group.shardCount), group.state === "RECONCILING" ? h("small", { title: "shards that members read, of those in the target" }, `${count(owned)} of ${count(wanted)} read`) : null] : unknown(),
      group.healthy ? amount(group.liveMembers) : unknown(),
      details === undefined ? h("span", { class: "muted" }, "…") : details.totals ? amount(details.totals.lag, { atLeast: details.totals.atLeast }) : unknown(),
      group.activeMigration ? badge("running", "busy") : h("span", { class: "muted" }, "none"),
      this.actor(details),
      group.healthy ? ago(group.updatedAt) : unknown(),
    ];
  }

  blocker(group) {
    const blocker = this.blockers.get(name(group));
    const lag = group.liveMembers === 0 ? this.details.get(name(group))?.totals?.lag : 0;
    if (!blocker && lag) return h("p", { class: "message" }, `No consumers: ${plural(lag, "message is", "messages are")} waiting.`);
    if (blocker?.unmanaged) return h("p", { class: "error" }, "The migration is waiting for the unmanaged group ", h("span", { class: "name" }, blocker.unmanaged), ". Open the group for details.");
    if (blocker && !blocker.hasNoMembers) return h("p", { class: "error" }, "The migration has stalled. Open the group for details.");
    return blocker ? h("p", { class: "error" }, `No consumers, so the migration is blocked by ${plural(blocker.backlog, "message")} in removed shards. Start a consumer${blocker.canRollBack ? ", roll back," : ""} or delete the group and run XGROUP DESTROY on these shards.`) : null;
  }

  /** Order: unhealthy, needing attention, changing, without members, stable. */
  sortRank(group) {
    if (!group.healthy) return 0;
    if (this.blockers.has(name(group)) || group.metadataSyncInProgress || group.warnings?.length) return 1;
    return group.state === "RECONCILING" || group.state === "ASSIGNING" || group.activeMigration ? 2 : group.liveMembers === 0 ? 3 : 4;
  }

  actor(details) {
    if (details === undefined) return h("span", { class: "muted" }, "…");
    const { actor } = details;
    if (!actor) return unknown();
    const kind = actor.state === "UNHEALTHY" ? "bad" : actor.state === "NOT_RUNNING" ? "off" : "good";
    return [
      badge(actor.state.toLowerCase().replaceAll("_", " "), kind),
      actor.running ? h("small", { title: `revision ${actor.revision}, ${actor.turns} transactions, ${actor.conflicts} conflicts, ${actor.unknownOutcomes} unknown outcomes` },
        `${count(actor.mailboxDepth)} queued`,
        actor.restarts ? h("strong", {}, ` · ${plural(actor.restarts, "restart")}`) : " · 0 restarts") : null,
      actor.running && !actor.inService ? h("small", {}, "expiry grace period") : null,
    ];
  }

  showHealth() {
    const { health } = this;
    if (!health) return;
    const fields = [
      ["Version", health.version], ["Instance", health.instanceId], ["Up for", duration(health.uptimeMs)],
      ["Store", `${health.store.kind}${health.store.reachable ? "" : ", unreachable"}`], ["Groups", health.groupCount === null ? "unknown" : count(health.groupCount)],
      health.unreplicatedGroups ? ["Groups without enough replicas", count(health.unreplicatedGroups)] : null,
    ].filter(Boolean);
    const kind = { UP: "good", DEGRADED: "bad", TERMINATING: "busy" }[health.status] || "";
    this.element.classList.toggle("degraded", health.status !== "UP");
    replace(this.instance, h("section", { class: "panel", "aria-label": "This instance" },
      h("div", { class: "panel-head" }, h("h2", {}, "This instance"), badge(health.status, kind)),
      health.reason ? h("p", { class: "error" }, health.reason) : null,
      h("dl", { class: "facts" }, fields.map(([key, value]) => h("div", {}, h("dt", {}, key), h("dd", {}, value))))));
  }

  tick() {
    tick(this.element);
  }
}

function warning({ warnings = [] }) {
  if (!warnings.length) return null;
  return [badge("needs attention", "bad"), h("p", { class: "error" }, "A consumer is misbehaving. Open the group for details.")];
}

function unknown() {
  return h("span", { class: "unknown" }, "unknown");
}

/** Links a metadata key to its group, unless extra colons make the names ambiguous. */
function missingName(key) {
  const names = /\{([^{}]*)\}/.exec(key)?.[1].split(":") ?? [];
  return names.length === 2 ? h("a", { class: "name", href: `#/group/${path(...names)}`, "data-key": `missing-${key}` }, key) : h("span", { class: "name" }, key);
}

function name(group) {
  return `${group.streamPrefix}/${group.consumerGroup}`;
}

