// The group page: it lays out the panels in tabs, and refreshes them.

import { h, errorLine, messageOf, panel } from "./dom.js";
import { ApiError, get, monitoringPath } from "./api.js";
import { Charts } from "./charts.js";
import { DeadLetters } from "./dead-letters.js";
import { evict } from "./evict.js";
import { coordinationFacts, groupHead } from "./group-head.js";
import { readGroupState } from "./group-state.js";
import { groupTools, openNextStep } from "./group-tools.js";
import { History } from "./history.js";
import { KeyTab } from "./key.js";
import { ShardTable } from "./lag.js";
import { Poller } from "./live.js";
import { canWrite } from "./login.js";
import { ShardMap } from "./map.js";
import { leaseSummary, Members } from "./members.js";
import { Messages } from "./messages.js";
import { Migrations } from "./migrations.js";
import { groupModel, MemberTags } from "./model.js";
import { orderWait } from "./ordering.js";
import { PendingKeys } from "./pending.js";
import { problemList } from "./problems.js";
import { Tabs } from "./tabs.js";
import { update } from "./update.js";
import { groupUrl } from "./urls.js";

/** @import { GroupState } from "./group-state.js" */
/** @import { GroupModel } from "./model.js" */

/** The pause between refreshes during a rebalance or a resize. */
const BUSY_POLL_MS = 1_000;
const IDLE_POLL_MS = 3_000;
/** Adds this multiple of the last refresh time, so that large groups are polled less often. */
const BACKOFF_FACTOR = 2;
const MAX_BACKOFF_MS = 4_000;
const STALE_NOTICE = "Showing the last persisted state. It cannot change until writes succeed again.";

export class GroupPage {
  #tags = new MemberTags();
  #tools = h("div", { class: "tools" });
  #head = h("div", { class: "group-head" });
  #errorBox = h("div", { role: "alert" });
  #status = h("div");
  #facts = h("dl", { class: "facts coordination" });
  #memberNote = h("span", { class: "muted" });
  #charts = new Charts();
  #shardTable = new ShardTable(this.#tags);
  /** @type {GroupModel | null} */
  #model = null;
  #isBusy = false;
  #wantsKeys = false;

  /**
   * @param {GroupName} group
   * @param {Api.SessionResponse} session
   */
  constructor(group, session) {
    this.group = group;
    this.poller = new Poller({
      refresh: (signal) => this.#refresh(signal),
      showError: (error) => this.#showError(error),
      pauseMs: (elapsedMs) =>
        (this.#isBusy ? BUSY_POLL_MS : IDLE_POLL_MS) + Math.min(elapsedMs * BACKOFF_FACTOR, MAX_BACKOFF_MS),
    });
    /** @type {GroupContext} */
    this.context = { group, session, onDone: () => this.poller.requestRefresh() };
    this.pending = new PendingKeys(group, session);
    this.keysPanel = panel("Blocked and busy keys", this.pending.element, this.pending.tools, {
      tabindex: -1,
    });
    this.map = new ShardMap(this.#tags, (shard) => (location.hash = groupUrl(group, "messages", { shard })));
    this.members = new Members(this.#tags, canWrite(session) ? (id) => evict(this.context, id) : null);
    this.history = new History(group, this.#tags);
    this.migrations = new Migrations(this.context);
    this.tabs = this.#createTabs();
    this.body = h("div", { class: "group-body", hidden: true }, this.tabs.element);
    const heading = h(
      "h1",
      {},
      h("span", { class: "name" }, group.name),
      h("small", {}, " of ", group.stream),
    );
    this.element = h(
      "div",
      { class: "group-page" },
      h("div", { class: "page-head" }, heading, this.#tools),
      this.#head,
      this.#errorBox,
      this.body,
    );
  }

  /** @returns {Tabs} */
  #createTabs() {
    const { group, session } = this.context;
    const messages = new Messages(group, session);
    const deadLetters = new DeadLetters(group, session);
    const keyTab = new KeyTab(group, session);
    return new Tabs("Views of the group", groupUrl(group), [
      {
        id: "",
        title: "Overview",
        content: [
          panel("Status", this.#status),
          panel("Lag and throughput", this.#charts.element),
          this.keysPanel,
        ],
        view: {
          open: ({ show }) => {
            this.pending.refresh();
            if (show === "keys") this.#showKeys();
          },
          refresh: () => {
            this.pending.refresh();
            if (this.#wantsKeys) this.#showKeys();
          },
          close: () => (this.#wantsKeys = false),
        },
      },
      {
        id: "shards",
        title: "Shards",
        content: [
          panel("Shards", this.map.element),
          panel("Members", this.members.element, [this.#memberNote, this.members.search], {
            class: "panel members-panel",
          }),
          panel("Lag by shard", this.#shardTable.element),
        ],
      },
      { id: "messages", title: "Messages", content: panel("Messages", messages.element), view: messages },
      {
        id: "dead-letters",
        title: "Dead letters",
        content: panel("Dead letters", deadLetters.element),
        view: deadLetters,
      },
      { id: "key", title: "Key", content: keyTab.content, view: keyTab },
      {
        id: "coordination",
        title: "Coordination",
        content: [
          panel("State and actor", this.#facts),
          panel("Resizes", this.migrations.element),
          panel("History", this.history.element, null, { class: "panel history" }),
        ],
      },
    ]);
  }

  get title() {
    const group = `${this.group.name} of ${this.group.stream}`;
    return this.tabs.current?.id ? `${this.tabs.current.title} · ${group}` : group;
  }

  /** Moves to the list of keys, as soon as the page has loaded. */
  #showKeys() {
    this.#wantsKeys = this.body.hidden;
    if (this.#wantsKeys) return;
    this.keysPanel.focus({ preventScroll: true });
    this.keysPanel.scrollIntoView({ block: "start" });
    // Following the link again must change the URL, or nothing would happen.
    history.replaceState(null, "", groupUrl(this.group));
    this.tabs.rememberUrl();
  }

  start() {
    this.poller.start();
  }

  stop() {
    this.poller.stop();
    this.tabs.current?.view?.close();
  }

  /** @param {AbortSignal} signal */
  async #refresh(signal) {
    try {
      await this.#readAndShow(signal);
    } catch (error) {
      if (!(error instanceof ApiError && error.status === 404)) throw error;
      this.body.hidden = true;
      this.#charts.clear();
      update(this.#tools);
      update(this.#head);
      this.#showError(error);
    }
  }

  /** @param {AbortSignal} signal */
  async #readAndShow(signal) {
    /** @type {Api.GroupResponse} */
    const summary = await get(monitoringPath(this.group), { signal });
    if (canWrite(this.context.session)) update(this.#tools, groupTools(this.context, summary, this.#tags));
    const state = await readGroupState(this.group, summary, signal);
    update(this.#head, groupHead(this.group, summary, state));
    update(
      this.#errorBox,
      !summary.healthy && errorLine(summary.message || "the group metadata is unusable"),
      state?.assignments.blocked && h("p", { class: "muted" }, STALE_NOTICE),
    );
    this.body.hidden = !state;
    if (!state) return;
    this.#showState(summary, state);
    this.tabs.current?.view?.refresh();
    try {
      await Promise.all([
        this.history.catchUp(state.assignments, signal),
        this.migrations.catchUp(summary, state.ordering, signal),
      ]);
    } catch (error) {
      // For a blocked group, the page already names the cause.
      if (summary.healthy) throw error;
    }
  }

  /**
   * @param {Api.GroupResponse} summary
   * @param {GroupState} state
   */
  #showState(summary, state) {
    const { assignments, flow, lagHistory, ordering } = state;
    const model = groupModel(state);
    this.#model = model;
    for (const member of model.members) this.#tags.of(member.id);
    this.#isBusy =
      assignments.state !== "STABLE" ||
      model.shards.some((shard) => shard.state === "DRAINING") ||
      Boolean(summary.activeMigration || ordering?.waitingFor.length);
    const onChange = (/** @type {Api.Action} */ action) => openNextStep(this.context, action, this.#tags);
    update(
      this.#status,
      problemList(state, { ...this.context, onChange }, this.#tags),
      orderWait(ordering, this.context, this.#tags),
    );
    update(this.#facts, coordinationFacts(summary, state));
    update(this.#memberNote, leaseSummary(model));
    this.map.update(model);
    if (lagHistory) this.#charts.update(flow, lagHistory);
    this.#shardTable.update(flow);
    this.members.update(model, assignments.problems);
  }

  /** @param {unknown} error */
  #showError(error) {
    const code = error instanceof ApiError ? ` (${error.code})` : "";
    update(this.#errorBox, errorLine(messageOf(error) + code));
  }

  tick() {
    if (!this.#model) return;
    this.members.tick();
    if (this.#isBusy || this.#model.shards.some((shard) => shard.state === "HELD"))
      this.map.update(this.#model);
  }
}
