// The start page. It says whether anything is behind or stuck, and lists the groups, worst first.

import { h, badge, button, fact, replace, setAttribute, setText, table } from "./dom.js";
import { get } from "./api.js";
import { amount, count, duration, plural, rate, tick, unknown } from "./format.js";
import { storeNow } from "./clock.js";
import { deadLettersOf, lagOf, lagWithParts, oldestOf, sampleAge } from "./lag.js";
import { memoryProblems } from "./memory.js";
import { colourOf, isBroken, statusOf, statusRank } from "./status.js";
import { createStream } from "./create.js";
import { canWrite } from "./login.js";
import { PollStatus } from "./live.js";
import { groupUrl } from "./urls.js";

const PAGE_SIZE = 25;
/** A poll reads this many groups. The coordinator adds up the others. */
const MAX_GROUPS = 250;
const GROUPS_MS = 3_000;

export class OverviewPage {
  constructor({ session }) {
    this.title = "Groups";
    this.session = session;
    this.page = 0;
    this.missing = [];
    this.instance = h("div", { class: "instance" });
    this.verdict = h("div", { class: "verdict", hidden: true }, h("strong", { role: "status" }), h("div"));
    this.errorBox = h("div");
    this.memory = h("div", { class: "memory" });
    this.list = h("div");
    this.pager = h("div", { class: "pager" });
    this.search = h("input", {
      type: "search",
      placeholder: "Filter",
      "aria-label": "Filter groups by name",
      on: {
        input: () => {
          this.page = 0;
          this.show();
          if (this.omitted) this.wake?.();
        },
      },
    });
    const create = button("Create stream", () =>
      createStream({ session, onDone: () => this.requestRefresh() }),
    );
    this.element = h(
      "div",
      { class: "overview" },
      h(
        "div",
        { class: "page-head" },
        h("h1", {}, "Groups"),
        h("div", { class: "tools" }, this.search, canWrite(session) ? create : null),
      ),
      this.verdict,
      this.errorBox,
      this.memory,
      this.list,
      this.pager,
      this.instance,
    );
    this.abort = new AbortController();
    this.polling = new PollStatus();
  }

  start() {
    this.loop(GROUPS_MS, () => this.refresh());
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
      await this.wait(
        this.polling.outage ? interval : Math.max(interval, (performance.now() - startedAt) * 5),
      );
    }
  }

  wait(ms) {
    return new Promise((resolve) => {
      const timer = setTimeout(done, ms);
      const { signal } = this.abort;
      this.wake = done;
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
    const query = new URLSearchParams({ top: MAX_GROUPS, prefer: this.search.value });
    const [list, health] = await Promise.all([
      get(`monitoring/groups?${query}`, { signal }).catch((error) => error),
      get("monitoring/health", { signal }),
    ]);
    if (signal.aborted) return;
    this.health = health;
    if (list instanceof Error) {
      this.error = list;
      this.polling.failed(list);
    } else {
      this.error = null;
      this.polling.succeeded();
      this.groups = list.groups;
      this.receivedAt = storeNow();
      this.missing = list.missing;
      this.omitted = list.omitted;
    }
    this.show();
  }

  requestRefresh() {
    this.refresh().catch((error) => this.failed(error));
  }

  show() {
    this.showHealth();
    this.showErrors();
    if (!this.groups) return;
    const wanted = this.search.value.toLowerCase();
    const found = this.groups
      .filter((group) => !wanted || name(group).toLowerCase().includes(wanted))
      .sort(
        (a, b) => statusRank(a) - statusRank(b) || backlog(b) - backlog(a) || (name(a) < name(b) ? -1 : 1),
      );
    const pages = Math.max(1, Math.ceil(found.length / PAGE_SIZE));
    this.page = Math.min(this.page, pages - 1);
    this.shown = found.slice(this.page * PAGE_SIZE, (this.page + 1) * PAGE_SIZE);
    this.search.hidden = this.groups.length <= 8 && !wanted;
    const renderKey = JSON.stringify([this.shown, pages, wanted, this.omitted?.count]);
    if (renderKey === this.renderKey) return;
    this.renderKey = renderKey;
    const columns = [
      "Group",
      "Status",
      ...["Published", "Acknowledged", "Lag", "Oldest", "Dead letters", "Shards", "Members", "Sampled"].map(
        (name) => ({
          name,
          class: "right",
        }),
      ),
    ];
    replace(
      this.list,
      found.length
        ? table(
            "Groups",
            columns,
            this.shown.map((group) => ({
              key: name(group),
              class: isBroken(group) ? "broken" : "",
              cells: this.cells(group),
            })),
            { class: "cards groups" },
          )
        : h(
            "p",
            { class: "placeholder" },
            wanted
              ? "No groups match the filter."
              : "No groups yet. Create a stream here, or with rsc create STREAM.",
          ),
    );
    const changePage = (by) => () => {
      this.page += by;
      this.show();
    };
    replace(
      this.pager,
      pages > 1
        ? [
            button("Previous", changePage(-1), { disabled: this.page === 0, "data-key": "groups-previous" }),
            h(
              "span",
              {},
              `page ${count(this.page + 1)} of ${count(pages)}, ${plural(found.length, "group")}`,
              this.omitted && found.length === this.groups.length
                ? ` that most need attention; filter to find ${count(this.omitted.count)} others`
                : null,
            ),
            button("Next", changePage(1), { disabled: this.page === pages - 1, "data-key": "groups-next" }),
          ]
        : null,
    );
  }

  showErrors() {
    this.showVerdict();
    const renderKey = JSON.stringify([this.missing, this.error?.message]);
    if (renderKey === this.errorKey) return;
    this.errorKey = renderKey;
    replace(
      this.errorBox,
      this.error ? h("p", { class: "error" }, this.error.message) : null,
      this.missing.map((key) =>
        h(
          "div",
          { class: "missing" },
          badge("MISSING", "bad"),
          missingName(key),
          h(
            "p",
            {},
            "This group's metadata is missing. Heartbeats are rejected until it is restored or the group is deleted.",
          ),
        ),
      ),
    );
  }

  cells(group) {
    const { flow } = group;
    const names = { stream: group.streamPrefix, name: group.consumerGroup };
    const wanted = Object.values(group.targetAssignmentSummary).reduce((sum, item) => sum + item, 0);
    const owned = Object.values(group.currentAssignmentSummary).reduce((sum, item) => sum + item, 0);
    return [
      h(
        "a",
        {
          href: groupUrl(names),
          class: "group-link",
          "data-key": `group-${name(group)}`,
        },
        h("span", { class: "name" }, group.consumerGroup),
        h("small", {}, " of ", group.streamPrefix),
      ),
      statusOf(group),
      rate(flow?.publishRate),
      rate(flow?.ackRate),
      lagWithParts(flow?.total),
      oldestOf(flow?.total),
      deadLettersOf(flow, names),
      group.healthy
        ? [
            amount(group.shardCount),
            group.state === "RECONCILING"
              ? h(
                  "small",
                  { title: "shards that members read, of those in the target" },
                  `${count(owned)} of ${count(wanted)} read`,
                )
              : null,
          ]
        : unknown(),
      group.healthy ? amount(group.liveMembers) : unknown(),
      sampleAge(flow, this.receivedAt),
    ];
  }

  /** Answers "is anything behind or stuck?". Never says no without current samples. */
  showVerdict() {
    const groups = this.groups ?? [];
    // A problem of Redis is named once, and not counted for each group.
    const isOfGroup = ({ kind, shards }) => kind !== "REDIS_MEMORY" || shards?.length > 0;
    const severityOf = ({ problems = [] }) => problems.find(isOfGroup)?.severity;
    const having = (severity) => groups.filter((group) => severityOf(group) === severity).length;
    const { withErrors = 0, withWarnings = 0, unsampled = 0 } = this.omitted ?? {};
    const isUnsampled = ({ healthy, flow }) => healthy && !flow.total && !flow.stale;
    // The most severe finding comes first and decides the colour.
    const findings = [
      { number: having("ERROR") + withErrors, kind: "bad", one: "is degraded", many: "are degraded" },
      { number: this.missing.length, kind: "bad", one: "has no metadata", many: "have no metadata" },
      {
        number: having("WARNING") + withWarnings,
        kind: "busy",
        one: "needs attention",
        many: "need attention",
      },
      {
        number: groups.filter(isUnsampled).length + unsampled,
        kind: null,
        one: "is not sampled yet",
        many: "are not sampled yet",
      },
    ].filter(({ number }) => number > 0);

    let kind = "good";
    let text = "Nothing is behind or stuck";
    if (this.error) {
      kind = "bad";
      text = "Cannot tell whether anything is behind or stuck";
    } else if (findings.length) {
      kind = findings[0].kind;
      text = findings
        .map(({ number, one, many }) => plural(number, `group ${one}`, `groups ${many}`))
        .join(", ");
    }
    const memory = this.health?.memoryProblems?.[0].problem;
    if (!this.error && memory) {
      if (kind !== "bad") kind = colourOf(memory);
      text = findings.length ? `${memory.title}, ${text}` : memory.title;
    }
    setAttribute(this.verdict, "data-kind", kind);
    setText(this.verdict.firstChild, text);
    replace(this.verdict.lastChild, totals(groups, this.omitted, this.receivedAt));
    this.verdict.hidden = !groups.length && !this.missing.length;
  }

  showHealth() {
    const { health } = this;
    if (!health) return;
    replace(this.memory, memoryProblems(health.memoryProblems ?? [], this.session));
    const fields = [
      ["Version", health.version],
      ["Instance", health.instanceId],
      ["Up for", duration(health.uptimeMs)],
      ["Store", `${health.store.kind}${health.store.reachable ? "" : ", unreachable"}`],
      ["Groups", count(health.groupCount)],
      health.unreplicatedGroups ? ["Groups without enough replicas", count(health.unreplicatedGroups)] : null,
    ].filter(Boolean);
    const kind = { UP: "good", DEGRADED: "bad", TERMINATING: "busy" }[health.status] || "";
    // A degraded group is already shown in the list, and a node that is short of memory above it.
    const isShort = health.memoryProblems?.some(({ condition }) => ["FULL", "FILLING"].includes(condition));
    const isShown = health.degradedGroups?.length || isShort;
    this.element.classList.toggle("degraded", health.status !== "UP" && (!isShown || Boolean(this.error)));
    replace(
      this.instance,
      h(
        "section",
        { class: "panel", "aria-label": "This instance" },
        h("div", { class: "panel-head" }, h("h2", {}, "This instance"), badge(health.status, kind)),
        health.reason ? h("p", { class: "error" }, health.reason) : null,
        health.persistenceProblems?.map(({ title, detail, nextStep }) =>
          h("p", { class: "warning" }, `${title}. ${detail} ${nextStep.text}.`),
        ),
        ...(health.store.replicaWarnings ?? []).map(({ message }) => h("p", { class: "error" }, message)),
        h(
          "dl",
          { class: "facts" },
          fields.map(([key, value]) => fact(key, value)),
        ),
      ),
    );
  }

  tick() {
    tick(this.element);
  }
}

/** Renders the sums over all sampled groups, with the age of the oldest sample. */
function totals(groups, omitted, receivedAt) {
  const sampled = groups.filter((group) => group.flow?.total);
  if (!sampled.length) return null;
  const flows = sampled.map((group) => group.flow);
  // The groups of a stream all see the same messages.
  const onePerStream = [...new Map(sampled.map((group) => [group.streamPrefix, group.flow])).values()];
  const oldest = flows.reduce((oldest, flow) => (flow.sampleAgeMs > oldest.sampleAgeMs ? flow : oldest));
  if (omitted) {
    const others = { ...omitted, total: omitted };
    flows.push(others);
    onePerStream.push(others);
  }
  const total = {
    lag: flows.reduce((sum, flow) => sum + flow.total.lag, 0),
    lagIsAtLeast: flows.some((flow) => flow.total.lagIsAtLeast),
  };
  const dead = { deadLetters: sumOf(flows, "deadLetters"), deadLetterRate: sumOf(flows, "deadLetterRate") };
  return h(
    "dl",
    { class: "facts" },
    fact("Published", rate(sumOf(onePerStream, "publishRate"))),
    fact("Acknowledged", rate(sumOf(flows, "ackRate"))),
    fact("Total lag", lagOf(total)),
    fact("Dead letters", deadLettersOf(dead)),
    fact("Sampled", sampleAge(oldest, receivedAt)),
  );
}

/** Adds up the known values of a field. Returns null if there are none. */
function sumOf(flows, field) {
  const known = flows.map((flow) => flow[field]).filter(Number.isFinite);
  return known.length ? known.reduce((sum, value) => sum + value) : null;
}

/** Only groups that have a problem sort by backlog, so that the other rows stay in place. */
function backlog({ flow, problems }) {
  return problems ? (flow.total?.lag ?? 0) : 0;
}

/** Links a metadata key to its group, unless extra colons make the names ambiguous. */
function missingName(key) {
  const names = /\{([^{}]*)\}/.exec(key)?.[1].split(":") ?? [];
  return names.length === 2
    ? h(
        "a",
        { class: "name", href: groupUrl({ stream: names[0], name: names[1] }), "data-key": `missing-${key}` },
        key,
      )
    : h("span", { class: "name" }, key);
}

function name(group) {
  return `${group.streamPrefix}/${group.consumerGroup}`;
}
