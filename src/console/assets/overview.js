// The start page. It says whether anything is behind or stuck, and lists the groups, worst first.

import { h, badge, button, errorLine, fact, placeholder, table } from "./dom.js";
import { get, getTopGroups } from "./api.js";
import { storeNow } from "./clock.js";
import { createStream } from "./create.js";
import { amount, count, duration, plural, rate, unknown } from "./format.js";
import { deadLettersOf, lagWithParts, oldestOf, sampleAge } from "./lag.js";
import { Poller } from "./live.js";
import { canWrite } from "./login.js";
import { memoryPanel } from "./memory.js";
import { Paging } from "./paging.js";
import { isBroken, statusOf, statusRank } from "./status.js";
import { update } from "./update.js";
import { groupUrl } from "./urls.js";
import { verdict } from "./verdict.js";

const POLL_MS = 3_000;
const BACKOFF_FACTOR = 5;
const FIGURES = [
  "Published",
  "Acknowledged",
  "Lag",
  "Oldest",
  "Dead letters",
  "Shards",
  "Members",
  "Sampled",
];
const COLUMNS = ["Group", "Status", ...FIGURES.map((name) => ({ name, class: "right" }))];
/** @type {Record<Api.HealthStatus, string>} */
const HEALTH_KINDS = { UP: "good", DEGRADED: "bad", TERMINATING: "busy" };

export class OverviewPage {
  title = "Groups";
  #paging = new Paging("group", () => this.#show());
  #search = h("input", {
    type: "search",
    placeholder: "Filter",
    "aria-label": "Filter groups by name",
    on: {
      input: () => {
        this.#paging.turnTo(0);
        if (this.#list?.omitted) this.poller.requestRefresh();
      },
    },
  });
  #body = h("div");
  /** @type {Api.GroupList | null} */
  #list = null;
  /** @type {Api.Health | null} */
  #health = null;
  /**
   * Why the latest refresh has failed.
   * @type {unknown}
   */
  #error = null;
  #receivedAt = 0;
  poller = new Poller({
    refresh: (signal) => this.#refresh(signal),
    showError: (error) => {
      this.#error = error;
      this.#show();
    },
    pauseMs: (elapsedMs) => Math.max(POLL_MS, elapsedMs * BACKOFF_FACTOR),
  });

  /** @param {Api.SessionResponse} session */
  constructor(session) {
    this.session = session;
    const create = button("Create stream", () =>
      createStream({ session, onDone: () => this.poller.requestRefresh() }),
    );
    const tools = h("div", { class: "tools" }, this.#search, canWrite(session) && create);
    const head = h("div", { class: "page-head" }, h("h1", {}, "Groups"), tools);
    this.element = h("div", { class: "overview" }, head, this.#body);
  }

  start() {
    this.poller.start();
  }

  stop() {
    this.poller.stop();
  }

  /** @param {AbortSignal} signal */
  async #refresh(signal) {
    const list = getTopGroups(this.#search.value, signal);
    // The health explains why the list cannot be read, so it is kept in that case too.
    list.catch(() => {});
    this.#health = await get("monitoring/health", { signal });
    this.#list = await list;
    this.#receivedAt = storeNow();
    this.#error = null;
    this.#show();
  }

  #show() {
    const list = this.#list;
    const health = this.#health;
    const isStale = Boolean(this.#error);
    // A degraded group is already shown in the list, and a node that is short of memory above it.
    const isExplained =
      health?.degradedGroups?.length ||
      health?.memoryProblems?.some(({ condition }) => condition === "FULL" || condition === "FILLING");
    const isInstanceFirst = health?.status !== "UP" && (!isExplained || isStale);
    const instance = health && instancePanel(health);
    this.#search.hidden = (list?.groups.length ?? 0) <= 8 && !this.#search.value;
    update(
      this.#body,
      list && verdict(list, { health, receivedAt: this.#receivedAt, isStale }),
      isInstanceFirst && instance,
      isStale && errorLine(this.#error),
      list?.missing.map(missingGroup),
      h("div", { class: "memory" }, memoryPanel(health?.memoryProblems ?? [], this.session)),
      list && this.#groupTable(list),
      !isInstanceFirst && instance,
    );
  }

  /** @param {Api.GroupList} list */
  #groupTable({ groups, omitted }) {
    const wanted = this.#search.value.toLowerCase();
    const found = groups
      .filter((group) => nameOf(group).toLowerCase().includes(wanted))
      .sort(
        (one, other) =>
          statusRank(one) - statusRank(other) ||
          backlog(other) - backlog(one) ||
          (nameOf(one) < nameOf(other) ? -1 : 1),
      );
    if (!found.length) {
      const none = this.session.authenticationRequired ? "No groups that you may see." : "No groups yet.";
      return placeholder(
        wanted ? "No groups match the filter." : `${none} Create a stream here, or with rsc create STREAM.`,
      );
    }
    const { items, page, controls } = this.#paging.slice(found);
    const rows = items.map((group) => ({
      key: nameOf(group),
      class: isBroken(group) ? "broken" : "",
      cells: groupCells(group, this.#receivedAt),
    }));
    return [
      table("Groups", COLUMNS, rows, { class: "cards groups", "data-key": `${page} ${wanted}` }),
      controls,
      omitted &&
        found.length === groups.length &&
        placeholder(
          `These most need attention. Use the filter to find ${plural(omitted.count, "other group")}.`,
        ),
    ];
  }
}

/**
 * @param {Api.GroupResponse} group
 * @param {number} receivedAt
 */
function groupCells(group, receivedAt) {
  const { flow } = group;
  const names = { stream: group.streamPrefix, name: group.consumerGroup };
  const wanted = Object.values(group.targetAssignmentSummary).reduce((sum, item) => sum + item, 0);
  const owned = Object.values(group.currentAssignmentSummary).reduce((sum, item) => sum + item, 0);
  const title = "shards that members read, of those in the target";
  const progress =
    group.state === "RECONCILING" && h("small", { title }, `${count(owned)} of ${count(wanted)} read`);
  return [
    h(
      "a",
      { href: groupUrl(names), class: "group-link" },
      h("span", { class: "name" }, group.consumerGroup),
      h("small", {}, " of ", group.streamPrefix),
    ),
    statusOf(group),
    rate(flow?.publishRate),
    rate(flow?.ackRate),
    lagWithParts(flow?.total),
    oldestOf(flow?.total),
    deadLettersOf(flow, names),
    group.healthy ? [amount(group.shardCount), progress] : unknown(),
    group.healthy ? amount(group.liveMembers) : unknown(),
    sampleAge(flow, receivedAt),
  ];
}

/** @param {Api.Problem} problem */
function warningLine({ title, detail, nextStep }) {
  return h("p", { class: "warning" }, `${title}. ${detail}`, nextStep && ` ${nextStep.text}.`);
}

/** @param {Api.Health} health */
function instancePanel(health) {
  return h(
    "section",
    { class: "panel instance", "aria-label": "This instance" },
    h(
      "div",
      { class: "panel-head" },
      h("h2", {}, "This instance"),
      badge(health.status, HEALTH_KINDS[health.status]),
    ),
    health.reason && errorLine(health.reason),
    health.persistenceProblems?.map(warningLine),
    health.isolationProblem && warningLine(health.isolationProblem),
    health.store.replicaWarnings?.map(({ message }) => errorLine(message)),
    h(
      "dl",
      { class: "facts" },
      fact("Version", health.version),
      fact("Instance", health.instanceId),
      fact("Up for", duration(health.uptimeMs)),
      fact("Store", `${health.store.kind}${health.store.reachable ? "" : ", unreachable"}`),
      fact("Groups", count(health.groupCount)),
      health.unreplicatedGroups > 0 &&
        fact("Groups without enough replicas", count(health.unreplicatedGroups)),
    ),
  );
}

/**
 * Only groups that have a problem sort by backlog, so that the other rows stay in place.
 * @param {Api.GroupResponse} group
 */
function backlog({ flow, problems }) {
  return problems ? (flow?.total?.lag ?? 0) : 0;
}

/**
 * Links a metadata key to its group, unless extra colons make the names ambiguous.
 * @param {string} key
 */
function missingGroup(key) {
  const [, stream, name] = /\{([^{}:]*):([^{}:]*)\}/.exec(key) ?? [];
  return h(
    "div",
    { class: "missing", "data-key": key },
    badge("MISSING", "bad"),
    stream && name
      ? h("a", { class: "name", href: groupUrl({ stream, name }) }, key)
      : h("span", { class: "name" }, key),
    h(
      "p",
      {},
      "This group's metadata is missing. Heartbeats are rejected until it is restored or the group is deleted.",
    ),
  );
}

/** @param {Api.GroupResponse} group */
function nameOf(group) {
  return `${group.streamPrefix}/${group.consumerGroup}`;
}
