// Dialogs for a group's settings, pauses and seeks.

import { h, isolated } from "./dom.js";
import { adminPath, get, post, remove } from "./api.js";
import { confirmChange, confirmPlan } from "./changes.js";
import { durationField, positionField, textField } from "./fields.js";
import { count, duration, isKnown, plural, shards as describeShards } from "./format.js";
import { time } from "./times.js";

/** The highest value of `streams.max-shard-count`. */
const MAX_RANGE_LENGTH = 100_000;
const PAUSE_LIMITS = { min: 1, max: 365 * 24 * 3_600_000 };
const SHARD_RANGE = "\\d{1,9}( *(-|–) *\\d{1,9})?";

/**
 * Returns the shards in a list such as `0-2, 7`.
 * @param {string} text
 */
function parseShards(text) {
  return text.split(",").flatMap((range) => {
    const [first = 0, last = first] = range.split(/[-–]/).map(Number);
    const length = last - first + 1;
    if (length < 1 || length > MAX_RANGE_LENGTH)
      throw new Error(`Shards: ${range.trim()} is not an ascending range of shards.`);
    return Array.from({ length }, (_, offset) => first + offset);
  });
}

function shardsField() {
  const { input, element } = textField(
    "Shards",
    "",
    { pattern: ` *${SHARD_RANGE}( *, *${SHARD_RANGE})* *` },
    "Such as 0-2, 7. Leave empty for all shards.",
  );
  return { input, element, value: () => (input.value ? parseShards(input.value) : null) };
}

/** @typedef {Pick<Api.Controls, "memberLeaseTtlMs" | "rebalanceTimeoutMs">} Settings */

/** @type {{name: keyof Settings, label: string}[]} */
const SETTINGS = [
  { name: "memberLeaseTtlMs", label: "lease" },
  { name: "rebalanceTimeoutMs", label: "rebalance timeout" },
];

/**
 * @param {GroupContext} context
 * @param {Settings} shown
 */
export function settings(context, shown) {
  const hint = "Leave empty to use the coordinator's value.";
  const fields = {
    memberLeaseTtlMs: durationField("Lease in seconds", shown.memberLeaseTtlMs, 1_000, hint),
    rebalanceTimeoutMs: durationField("Rebalance timeout in seconds", shown.rebalanceTimeoutMs, 1_000, hint),
  };
  const endpoint = adminPath(context.group, "settings");
  let known = shown;
  /**
   * @param {object} body
   * @returns {Promise<Api.ControlsResponse>}
   */
  const send = async (body) => {
    const edited = Object.entries(fields).filter(([, field]) => field.isChanged());
    if (!edited.length) throw new Error("No setting has been changed.");
    const changes = Object.fromEntries(edited.map(([name, field]) => [name, field.value()]));
    // The dry run binds the request to the values that are read after it.
    /** @type {Api.ControlsResponse} */
    const { confirmWith } = await post(endpoint, { ...body, reset: true, dryRun: true });
    /** @type {Api.ControlsResponse} */
    const { controls, limits } = await get(endpoint);
    const longest = {
      memberLeaseTtlMs: limits?.maxLeaseMs,
      rebalanceTimeoutMs: limits?.maxRebalanceTimeoutMs,
    };
    for (const { name } of SETTINGS) {
      if (name in changes) fields[name].value({ min: limits?.minLeaseMs, max: longest[name] });
    }
    const { memberLeaseTtlMs, rebalanceTimeoutMs } = controls;
    const before = known;
    known = { memberLeaseTtlMs, rebalanceTimeoutMs };
    const replaced = SETTINGS.find(
      ({ name }) => name in changes && (known[name] ?? null) !== (before[name] ?? null),
    );
    if (replaced) {
      const value = known[replaced.name];
      const current = isKnown(value) ? duration(value) : "the coordinator's value";
      throw new Error(
        `Someone has set the ${replaced.label} to ${current}. Press Configure again to replace that.`,
      );
    }
    // The API resets all omitted settings or none, so a reset repeats the other one's current value.
    const reset = Object.values(changes).includes(null) && { ...known, reset: true };
    return post(endpoint, { ...reset, ...changes, ...body, ...confirmWith });
  };
  confirmChange(context, {
    title: ["Configure ", isolated(context.group.name)],
    text: "A shorter lease replaces a crashed consumer sooner, but tolerates shorter outages of the coordinator and Redis.",
    fields: Object.values(fields),
    action: "Configure",
    send,
    report: (result) =>
      `${result.isUnchanged ? "Nothing was changed. " : ""}The lease is ${duration(result.memberLeaseTtlMs)}, and the rebalance timeout ${duration(result.rebalanceTimeoutMs)}.`,
  });
}

/** @typedef {Api.ControlsResponse & {before: Api.Controls}} ControlsPlan */

/**
 * Runs a dry run, and adds the controls that the change would replace.
 *
 * They are read second, so that a change between the two requests outdates the plan.
 * @param {GroupContext} context
 * @param {Promise<Api.ControlsResponse>} dryRun
 * @returns {Promise<ControlsPlan>}
 */
async function withControlsBefore(context, dryRun) {
  const plan = await dryRun;
  /** @type {Api.ControlsResponse} */
  const current = await get(adminPath(context.group, "settings"));
  return { ...plan, before: current.controls };
}

/**
 * Renders a pause as `shard 1 until resumed`.
 * @param {Api.Pause} pause
 * @returns {Content}
 */
function describePause({ shards, resumed, until }) {
  const wholeGroup = resumed?.length ? `all shards except ${describeShards(resumed)}` : "all shards";
  return [shards ? describeShards(shards) : wholeGroup, " until ", until ? time(until) : "resumed"];
}

/**
 * Returns the pauses that a change ends, for all of their shards or for some.
 * @param {ControlsPlan} plan
 */
function affectedPauses({ before, controls }) {
  const kept = new Set(controls.pauses?.map((pause) => JSON.stringify(pause)));
  return (before.pauses ?? []).filter((pause) => !kept.has(JSON.stringify(pause)));
}

/**
 * Says whose pause a change ends or replaces, and why they had requested it.
 * @param {string} verb
 * @param {Api.Pause} pause
 */
function describeAffectedPause(verb, pause) {
  const requester = [", requested by ", isolated(pause.requestedBy)];
  const reason = pause.reason ? [": ", isolated(pause.reason)] : ".";
  return h("p", {}, `${verb} the pause of `, describePause(pause), requester, reason);
}

/**
 * @param {ControlsPlan} plan
 * @returns {Content}
 */
function describePausePlan(plan) {
  const added = plan.controls.pauses?.at(-1);
  const verb = added?.shards ? "For these shards, it replaces" : "It replaces";
  return [
    added && h("p", {}, "Pauses ", describePause(added), "."),
    affectedPauses(plan).map((pause) => describeAffectedPause(verb, pause)),
  ];
}

/**
 * @param {ControlsPlan} plan
 * @returns {Content}
 */
function describeResumePlan(plan) {
  const affected = affectedPauses(plan);
  if (!affected.length) return h("p", {}, "None of these shards is paused.");
  const remaining = plan.controls.pauses ?? [];
  const verb = remaining.length ? "For these shards, it ends" : "It ends";
  return [
    affected.map((pause) => describeAffectedPause(verb, pause)),
    remaining.map((pause) => h("p", {}, "Still paused: ", describePause(pause), ".")),
  ];
}

/**
 * @param {Api.ControlsResponse} plan
 * @returns {Content}
 */
function describeCancelPlan({ controls: { seek } }) {
  if (!seek?.cancelled) return h("p", {}, "It is too late to stop the seek: all cursors have moved.");
  const shards = describeShards(Object.keys(seek.cursors).map((index) => ({ shardIndex: Number(index) })));
  return h("p", {}, `Stops the seek of ${shards} to `, describePosition(seek.to), ".");
}

/** @param {GroupContext} context */
export function pause(context) {
  const shards = shardsField();
  const length = durationField(
    "Duration in minutes",
    null,
    60_000,
    "Leave empty to pause until resumed.",
    PAUSE_LIMITS,
  );
  /**
   * @param {object} body
   * @returns {Promise<Api.ControlsResponse>}
   */
  const send = (body) =>
    post(adminPath(context.group, "pause"), { shards: shards.value(), durationMs: length.value(), ...body });
  confirmPlan(context, {
    title: ["Pause ", isolated(context.group.name)],
    text: "Consumers finish the messages in flight and stay connected. Producers are not affected.",
    fields: [shards, length],
    action: "Pause",
    plan: (body) => withControlsBefore(context, send(body)),
    send,
    show: describePausePlan,
    report: describeNewPause,
  });
}

/** @param {GroupContext} context */
export function resume(context) {
  const shards = shardsField();
  /**
   * @param {object} body
   * @returns {Promise<Api.ControlsResponse>}
   */
  const send = (body) => post(adminPath(context.group, "resume"), { shards: shards.value(), ...body });
  confirmPlan(context, {
    title: ["Resume ", isolated(context.group.name)],
    text: "Consumers continue where they stopped.",
    fields: [shards],
    action: "Resume",
    plan: (body) => withControlsBefore(context, send(body)),
    send,
    show: describeResumePlan,
    canConfirm: (plan) => affectedPauses(plan).length > 0,
    report: describeResumption,
  });
}

/** @param {GroupContext} context */
export function cancelSeek(context) {
  /**
   * @param {object} body
   * @returns {Promise<Api.ControlsResponse>}
   */
  const send = (body) => remove(adminPath(context.group, "seek"), body);
  confirmPlan(context, {
    title: ["Stop the seek of ", isolated(context.group.name)],
    text: "Cursors that have already moved stay there.",
    action: "Stop the seek",
    plan: send,
    send,
    show: describeCancelPlan,
    canConfirm: ({ controls }) => Boolean(controls.seek?.cancelled),
    report: describeStoppedSeek,
  });
}

/**
 * Says when the shards of the newest pause continue. A shard waits for the last of its pauses.
 * @param {Api.ControlsResponse} response
 * @returns {Content}
 */
function describeNewPause({ controls: { pauses = [] } }) {
  const newest = pauses.at(-1);
  const end = newest?.until;
  if (!end) return "Paused until it is resumed.";
  const longer = pauses.flatMap((other) => {
    if (other.until && Date.parse(other.until) <= Date.parse(end)) return [];
    const shared = (newest.shards ?? other.shards ?? []).filter(({ shardIndex }) =>
      covers(other, shardIndex),
    );
    if (!shared.length) return [];
    const until = other.until ? time(other.until) : "it is resumed";
    return [`Another pause keeps ${describeShards(shared)} paused until `, until, ". "];
  });
  return longer.length ? [longer, "This one ends at ", time(end), "."] : ["Paused until ", time(end), "."];
}

/**
 * @param {Api.Pause} pause
 * @param {number} index
 */
function covers({ shards, resumed = [] }, index) {
  const isShard = (/** @type {Api.ShardRef} */ { shardIndex }) => shardIndex === index;
  return (shards?.some(isShard) ?? true) && !resumed.some(isShard);
}

/** @param {Api.ControlsResponse} response */
function describeResumption({ isUnchanged, controls }) {
  const outcome = isUnchanged ? "Nothing was changed: none of these shards was paused." : "Resumed.";
  return controls.pauses?.length ? `${outcome} Other shards are still paused.` : outcome;
}

/** @param {Api.ControlsResponse} response */
function describeStoppedSeek({ isUnchanged, controls }) {
  if (controls.seek && !controls.seek.cancelled) return "Nothing was changed: all cursors had already moved.";
  return isUnchanged ? "Nothing was changed: the seek had already been stopped." : "The seek was stopped.";
}

/**
 * Renders a resolved position: a time, an entry ID, `earliest` or `latest`.
 * @param {string} position
 */
export function describePosition(position) {
  return position.includes("T") ? time(position) : position;
}

/**
 * @param {Api.ControlsResponse} response
 * @returns {Content}
 */
function describeSeek({ dryRun, controls, impact }) {
  const target =
    controls.seek &&
    h("p", {}, dryRun ? "Seeks to " : "Seeking to ", describePosition(controls.seek.to), ".");
  if (!impact) return [target, h("p", {}, "The number of messages is not known.")];
  const bound = impact.isAtLeast ? "at least " : "";
  return [
    target,
    h(
      "p",
      {},
      `Skips ${bound}${plural(impact.skipped, "message")} and replays ${bound}${count(impact.replayed)}.`,
    ),
    impact.skipped > 0 &&
      h("p", {}, `The group gives up ${bound}${plural(impact.skipped, "unprocessed message")}.`),
    impact.historyCompleteFrom &&
      h(
        "p",
        {},
        "The history is complete only from ",
        time(impact.historyCompleteFrom),
        ". Earlier messages have been removed, and are not replayed.",
      ),
  ];
}

/** @param {GroupContext} context */
export function seek(context, suggested = "") {
  const position = positionField("Position", { required: true, value: suggested });
  const shards = shardsField();
  /**
   * @param {object} body
   * @returns {Promise<Api.ControlsResponse>}
   */
  const send = (body) =>
    post(adminPath(context.group, "seek"), { to: position.value(), shards: shards.value(), ...body });
  confirmPlan(context, {
    title: ["Seek ", isolated(context.group.name)],
    text: "The group continues at the position, in order. Earlier messages are given up, even if they are pending.",
    fields: [position, shards],
    action: "Seek",
    plan: send,
    send,
    show: describeSeek,
    destroys: ({ impact }) => impact?.skipped !== 0,
    report: describeSeek,
  });
}
