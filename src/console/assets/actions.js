// What changes something. Every dialog says what will happen, and asks who wants it and why.

import { h, badge, named, replace, visible } from "./dom.js";
import { administered, path, post, remove } from "./api.js";
import { count, duration, plural, ranges, shards } from "./format.js";
import { checkField, Dialog, field, textField } from "./dialog.js";
import { chip } from "./map.js";
import { plainly } from "./words.js";

const NAME = "rsc-requested-by";
const MOST_MEMBERS = 20;

function who(session) {
  const known = session.user || sessionStorage.getItem(NAME) || "";
  const name = textField("Requested by", known, { required: true, maxlength: 200 });
  const reason = textField("Reason, for the record", "", { required: true, maxlength: 1000 });
  const body = () => {
    sessionStorage.setItem(NAME, name.input.value.trim());
    return { requestedBy: name.input.value.trim(), reason: reason.input.value.trim() };
  };
  return { fields: [name.element, reason.element], reason: reason.input, body };
}

/** Changes the stream's shard count: the plan first. */
export function scale({ group, shardCount, session, tags, onDone }) {
  const target = field("New shard count", (id) => h("input", { id, type: "number", min: 1, step: 1, value: shardCount, required: true, inputmode: "numeric" }), ["The stream ", named(group.stream), ` has ${plural(shardCount, "shard")} now. All of its groups change together.`]);
  const retire = field("Shards that go, once they are proven empty", (id) => h("select", { id }, h("option", { value: "KEEP" }, "keep their keys"), h("option", { value: "DELETE" }, "delete their keys")));
  const asked = who(session);
  const plan = h("div", { class: "plan", "aria-live": "polite" });
  const where = `streams/${path(group.stream)}/scale`;
  const request = () => ({ targetShardCount: Number(target.input.value), retire: retire.input.value, ...asked.body() });
  let planned = null;
  const look = {
    text: "Show the plan",
    run: async () => {
      const body = request();
      const found = await post(where, { ...body, dryRun: true });
      planned = found.refusals?.length || found.fromShardCount === found.targetShardCount ? null : body;
      replace(plan, showPlan(found, tags));
      change.hidden = !planned;
      if (planned) {
        change.textContent = `Change to ${plural(planned.targetShardCount, "shard")}`;
        change.focus();
      }
    },
  };
  const act = {
    text: "Change",
    danger: true,
    run: async (dialog) => {
      const body = request();
      if (!planned || body.targetShardCount !== planned.targetShardCount || body.retire !== planned.retire) throw new Error("This is not what the plan shows: look at the plan again.");
      await post(where, body);
      dialog.close();
      onDone();
    },
  };
  const dialog = new Dialog(["Change the shard count of ", named(group.stream)],
    [h("p", {}, "Nothing changes before you have seen the plan and confirmed it."), target.element, retire.element, asked.fields, plan], [look, act]);
  const change = dialog.buttons[1];
  change.hidden = true;
  for (const input of [target.input, retire.input]) {
    input.addEventListener("input", () => {
      planned = null;
      change.hidden = true;
      replace(plan);
    });
  }
  target.input.select();
}

/** Why a change would not come to its end: consumer groups that nobody reads for. */
function heldUp(rows) {
  if (!rows?.length) return null;
  return h("div", { class: "refusal" }, rows.map((row) => {
    const left = `${row.recordsIsAtLeast ? "at least " : ""}${plural(row.records, "record")} left in ${shards(row.shards.map((one) => one.shardIndex))}`;
    return h("p", {}, row.coordinated
      ? ["It would not end by itself: nobody reads for ", named(row.consumerGroup), `, which has ${left}. Start a consumer, or delete the group if nobody needs it, and then remove it from these shards with XGROUP DESTROY.`]
      : ["It would end only after ", named(row.consumerGroup), `, which no coordinator knows, has read the ${left}. If it has no readers, remove it from these shards with XGROUP DESTROY.`]);
  }));
}

function showPlan(found, tags) {
  const indexes = (list) => list.map((one) => one.shardIndex);
  const same = found.fromShardCount === found.targetShardCount;
  const rows = [
    ["Shards", `${count(found.fromShardCount)} → ${count(found.targetShardCount)}`],
    found.addedShards.length ? ["Created", ranges(indexes(found.addedShards))] : null,
    found.shardsToDrain.length ? ["Drained, then gone", `${ranges(indexes(found.shardsToDrain))} (${found.retire === "DELETE" ? "keys are deleted" : "keys stay"})`] : null,
    ["Partition keys in another shard", `${Math.round(found.keysChangingShard * 1000) / 10} %: the order of their records is not kept across the change`],
    ["Producers may use the old count for", duration(found.producerCacheWaitMs)],
    ["Groups", found.affectedConsumerGroups.map((one, at) => [at ? ", " : "", named(one)])],
  ].filter(Boolean);
  const groups = found.groups.map((one) => {
    const members = Object.entries(one.shardsPerMember);
    return h("div", {}, h("p", {}, h("span", { class: "name" }, one.consumerGroup), `: ${plural(one.moves.length, "shard moves", "shards move")}; in the end `, members.length ? "" : "nobody reads"),
      h("ul", { class: "inline" }, members.slice(0, MOST_MEMBERS).map(([id, number]) => h("li", {}, chip(tags, id), " ", named(id), ` ${count(number)}`)), members.length > MOST_MEMBERS ? h("li", {}, `and ${plural(members.length - MOST_MEMBERS, "more member")}`) : null));
  });
  return [
    h("h3", {}, "The plan"),
    found.refusals?.length ? h("div", { class: "refusal" }, h("p", {}, "It would be refused now:"), h("ul", {}, found.refusals.map((text) => h("li", {}, plainly(text))))) : null,
    same ? h("p", { class: "refusal" }, "That is the present count: nothing would change.") : [heldUp(found.heldUpBy), h("dl", { class: "pairs" }, rows.map(([name, text]) => [h("dt", {}, name), h("dd", {}, text)])), groups],
  ];
}

export function rollBack({ group, migration, session, onDone }) {
  const asked = who(session);
  new Dialog(["Roll the migration of ", named(group.stream), " back"], [
    h("p", {}, `Producers go back to ${plural(migration.fromShardCount, "shard")} in every group of `, named(group.stream), `; ${migration.toShardCount > migration.fromShardCount ? "the shards that were added are drained before they go" : "the shards that were to go stay, and are read as before"}. No record is lost.`),
    h("p", { class: "quiet" }, "Migration ", h("span", { class: "name" }, migration.reshardingId), ` from ${count(migration.fromShardCount)} to ${count(migration.toShardCount)}. Once a removed shard's key is deleted, or the migration is over, it cannot be taken back.`),
    heldUp(migration.wayBackHeldUpBy),
    asked.fields,
  ], [{ text: "Roll back", danger: true, run: async (dialog) => {
    await post(administered(group, "migrations", migration.reshardingId, "rollback"), asked.body());
    dialog.close();
    onDone();
  } }]);
}

export function evict({ group, member, readersLeft, session, tags, onDone }) {
  const asked = who(session);
  const holds = [...new Set([...member.reads, ...member.draining])].sort((a, b) => a - b);
  new Dialog(["Evict a member of ", named(group.name), " of ", named(group.stream)], [
    h("p", {}, chip(tags, member.id), " ", h("strong", { class: "name" }, member.id), " is fenced at once. ", holds.length ? `It may still be reading: ${plural(holds.length, "shard")} (${ranges(holds)}), on hold until its lease would have run out; then ${readersLeft ? "others read" : "nobody reads until a consumer joins: no other is live"}.` : "It holds no shard."),
    h("p", { class: "quiet" }, "A client that works hears of it and may join again, which can end the hold at once: eviction ends a membership and bans nobody. If it does not stop reading when it is told, or has to stay away, end its process."),
    asked.fields,
  ], [{ text: "Evict", danger: true, run: async (dialog) => {
    await remove(administered(group, "members", member.id), asked.body());
    dialog.close();
    onDone();
  } }]);
}

export function removeGroup({ group, liveMembers, session, onDone }) {
  const asked = who(session);
  const name = textField(["Write the group's name, ", named(group.name)], "", { required: true, spellcheck: "false" });
  const force = checkField(liveMembers ? `Delete although ${plural(liveMembers, "member is", "members are")} live` : "Delete although members are live, a migration runs, or the record cannot be read");
  new Dialog(["Delete the group ", named(group.name), " of ", named(group.stream)], [
    h("p", {}, "The group ", h("strong", { class: "name" }, group.name), " of ", h("strong", { class: "name" }, group.stream), " is forgotten: its members are told to stop, and its shards are read by nobody. The records stay in Redis. So does its Redis consumer group, and a scale-in waits for what that has not read: if nobody will, remove it with XGROUP DESTROY."),
    liveMembers ? h("p", {}, badge(plural(liveMembers, "live member"), "bad"), " They are told with their next heartbeat.") : null,
    name.element, force.element, asked.fields,
  ], [{ text: "Delete the group", danger: true, run: async (dialog) => {
    // As it is shown, too: what hides cannot be typed.
    if (visible(name.input.value) !== visible(group.name)) throw new Error("That is not the group's name: nothing was done.");
    await remove(administered(group), { ...asked.body(), force: force.input.checked });
    dialog.close();
    onDone();
  } }]);
}

