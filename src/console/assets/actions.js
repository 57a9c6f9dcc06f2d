// Confirmation dialogs for resizing, rollback, eviction, repair and deletion.

import { h, badge, isolated, replace, escapeInvisible } from "./dom.js";
import { adminPath, path, post, remove } from "./api.js";
import { count, duration, plural, ranges, shards } from "./format.js";
import { checkField, Dialog, field, textField } from "./dialog.js";
import { chip } from "./map.js";
import { migrationTitle } from "./model.js";
import { problemLine } from "./problems.js";

const REQUESTER_KEY = "rsc-requested-by";
const MAX_MEMBERS = 20;

/** Returns the user's login, or else the name that was last entered for the audit log. */
export function requester(session) {
  return session.user || sessionStorage.getItem(REQUESTER_KEY) || "";
}

/** The counterpart of `--force` for a resize and a rollback. */
function forceField() {
  const force = checkField("Go ahead even if blocked keys would then stop a group (--force)");
  return { ...force, body: () => ({ rejectIfBlocked: !force.input.checked }) };
}

export function auditFields(session) {
  const name = textField("Requested by", requester(session), { required: true, maxlength: 200 });
  const reason = textField("Reason", "", { maxlength: 1000 }, "Required only if messages are lost.");
  const body = () => {
    sessionStorage.setItem(REQUESTER_KEY, name.input.value.trim());
    return {
      requestedBy: name.input.value.trim(),
      reason: reason.input.value.trim() || null,
    };
  };
  return { fields: [name.element, reason.element], body };
}

/**
 * Opens a dialog that shows a server-side dry run, and sends the change only after that.
 * A plan for which `isEmpty` holds cannot be confirmed.
 */
export function confirmPlan({ title, text, fields, action, session, send, show, isEmpty, onDone }) {
  const audit = auditFields(session);
  const plan = h("div", { class: "plan", "aria-live": "polite" });
  let edits = 0;
  // The request fields that limit the change to what the plan shows.
  let confirmWith = {};
  const dialog = new Dialog(
    title,
    [h("p", {}, text), fields.map((item) => item.element), audit.fields, plan],
    [
      {
        text: "Show plan",
        run: async () => {
          const planned = edits;
          const result = await send({ ...audit.body(), dryRun: true });
          if (planned !== edits) return;
          confirmWith = result.confirmWith;
          replace(
            plan,
            show(result),
            result.rejection
              ? h("p", { class: "error" }, `The request would be rejected: ${result.rejection.message}`)
              : null,
          );
          confirm.hidden = Boolean(result.rejection || isEmpty?.(result));
        },
      },
      {
        text: action,
        danger: true,
        run: async () => {
          const result = await send({ ...audit.body(), ...confirmWith });
          dialog.close();
          onDone(result);
        },
      },
    ],
  );
  const confirm = dialog.buttons[1];
  confirm.hidden = true;
  for (const { input } of fields) {
    input.addEventListener("input", () => {
      edits += 1;
      confirm.hidden = true;
      replace(plan);
    });
  }
}

/** Opens the resize dialog. The user must preview the plan before confirming. */
export function resize({ group, shardCount, suggested = shardCount, session, tags, onDone }) {
  const target = field(
    "New shard count",
    (id) =>
      h("input", {
        id,
        type: "number",
        min: 1,
        step: 1,
        value: suggested,
        required: true,
        inputmode: "numeric",
      }),
    [
      "The stream ",
      isolated(group.stream),
      ` has ${plural(shardCount, "shard")} now. All of its groups change together.`,
    ],
  );
  const retire = field("After removed shards are drained", (id) =>
    h(
      "select",
      { id },
      h("option", { value: "KEEP" }, "keep their keys"),
      h("option", { value: "DELETE" }, "delete their keys"),
    ),
  );
  const audit = auditFields(session);
  const plan = h("div", { class: "plan", "aria-live": "polite" });
  const force = forceField();
  const endpoint = `streams/${path(group.stream)}/scale`;
  const request = () => ({
    targetShardCount: Number(target.input.value),
    retire: retire.input.value,
    ...force.body(),
    ...audit.body(),
  });
  let planned = null;
  const preview = {
    text: "Show plan",
    run: async () => {
      const body = request();
      const result = await post(endpoint, { ...body, dryRun: true });
      planned = result.refusals?.length || result.fromShardCount === result.targetShardCount ? null : body;
      replace(plan, showPlan(result, tags));
      change.hidden = !planned;
      if (planned) {
        change.textContent = `Change to ${plural(planned.targetShardCount, "shard")}`;
        change.focus();
      }
    },
  };
  const confirm = {
    text: "Change",
    danger: true,
    run: async (dialog) => {
      const body = request();
      if (!planned || body.targetShardCount !== planned.targetShardCount || body.retire !== planned.retire)
        throw new Error("The inputs have changed. Preview the plan again.");
      const result = await post(endpoint, body);
      dialog.close();
      onDone();
      showWarnings(result.warnings?.filter((text) => !plan.textContent.includes(text)));
    },
  };
  const dialog = new Dialog(
    ["Resize stream ", isolated(group.stream)],
    [
      h("p", {}, "Review the plan, then confirm the change."),
      target.element,
      retire.element,
      force.element,
      audit.fields,
      plan,
    ],
    [preview, confirm],
  );
  const change = dialog.buttons[1];
  change.hidden = true;
  for (const input of [target.input, retire.input, force.input]) {
    input.addEventListener("input", () => {
      planned = null;
      change.hidden = true;
      replace(plan);
    });
  }
  target.input.select();
}

export function warnings(result) {
  return result.warnings?.map((text) => h("p", { class: "warning" }, `Warning: ${text}.`));
}

/** Shows the warnings of a completed change. */
export function showWarnings(texts) {
  if (!texts?.length) return;
  const dialog = new Dialog("The change was made", warnings({ warnings: texts }), []);
  dialog.element.querySelector(".cancel").textContent = "Close";
}

/** Renders the problems of the groups that a resize affects. */
function groupProblems({ groupProblems = [] }) {
  return groupProblems.map(({ consumerGroup, problems }) =>
    problems.map((problem) => problemLine(problem, [isolated(consumerGroup), ": "])),
  );
}

function showPlan(result, tags) {
  const indexes = (list) => list.map((item) => item.shardIndex);
  const same = result.fromShardCount === result.targetShardCount;
  const rows = [
    ["Shards", `${count(result.fromShardCount)} → ${count(result.targetShardCount)}`],
    result.addedShards.length ? ["Created", ranges(indexes(result.addedShards))] : null,
    result.shardsToDrain.length
      ? [
          "Drained and removed",
          `${ranges(indexes(result.shardsToDrain))} (${result.retire === "DELETE" ? "keys are deleted" : "keys are kept"})`,
        ]
      : null,
    [
      "Partition keys moved",
      `${Math.round(result.keysChangingShard * 1000) / 10} %: clients that support key order keep it. Producers cannot be listed, so check their clients`,
    ],
    ["Producers may use the old count for", duration(result.producerCacheWaitMs)],
    ["Groups", result.affectedConsumerGroups.map((item, at) => [at ? ", " : "", isolated(item)])],
  ].filter(Boolean);
  const groups = result.groups.map((item) => {
    const members = Object.entries(item.shardsPerMember);
    return h(
      "div",
      {},
      h(
        "p",
        {},
        h("span", { class: "name" }, item.consumerGroup),
        `: ${plural(item.moves.length, "shard moves", "shards move")}`,
        members.length ? "; shards per member afterwards:" : "; no consumers",
      ),
      h(
        "ul",
        { class: "inline" },
        members
          .slice(0, MAX_MEMBERS)
          .map(([id, number]) => h("li", {}, chip(tags, id), " ", isolated(id), ` ${count(number)}`)),
        members.length > MAX_MEMBERS
          ? h("li", {}, `and ${plural(members.length - MAX_MEMBERS, "more member")}`)
          : null,
      ),
    );
  });
  return [
    h("h3", {}, "Plan"),
    result.refusals?.length
      ? h(
          "div",
          { class: "error" },
          h("p", {}, "The request would be rejected:"),
          h(
            "ul",
            {},
            result.refusals.map((text) => h("li", {}, text)),
          ),
        )
      : null,
    same
      ? h("p", { class: "error" }, "The stream already has this many shards.")
      : [
          warnings(result),
          groupProblems(result),
          h(
            "dl",
            { class: "pairs" },
            rows.map(([name, text]) => [h("dt", {}, name), h("dd", {}, text)]),
          ),
          groups,
        ],
  ];
}

/** Describes the part of a group's deletion that changes its shards, if there is one. */
function removalPlan({ removal }) {
  if (!removal?.shards.length) return null;
  const from = shards(removal.shards.map((item) => item.shardIndex));
  return h("p", {}, `The Redis consumer group would be removed from ${from}, with its position.`);
}

/** Returns a dialog action that shows the coordinator's dry run of `send`, and the element for it. */
function optionalPlan(send) {
  const element = h("div", { class: "plan", "aria-live": "polite" });
  const run = async () => {
    replace(element);
    const result = await send({ dryRun: true });
    replace(
      element,
      h("p", {}, "The coordinator would accept this request."),
      removalPlan(result),
      warnings(result),
    );
  };
  return { element, action: { text: "Show plan", run } };
}

export function rollBack({ group, migration, session, onDone }) {
  const audit = auditFields(session);
  const endpoint = adminPath(group, "migrations", migration.reshardingId, "rollback");
  const force = forceField();
  const send = (options) => post(endpoint, { ...audit.body(), ...force.body(), ...options });
  const plan = optionalPlan(send);
  new Dialog(
    ["Roll back the resize of ", isolated(group.stream)],
    [
      h(
        "p",
        {},
        `Producers go back to ${plural(migration.fromShardCount, "shard")} in every group of `,
        isolated(group.stream),
        `; ${migration.toShardCount > migration.fromShardCount ? "the added shards are drained and removed" : "the shards being removed are kept"}. No messages are lost.`,
      ),
      h(
        "p",
        { class: "muted" },
        "Migration ",
        h("span", { class: "name" }, migration.reshardingId),
        ` (${migrationTitle(migration)}). Rollback is possible until a shard key is deleted or the resize completes.`,
      ),
      force.element,
      audit.fields,
      plan.element,
    ],
    [
      {
        text: "Roll back",
        danger: true,
        run: async (dialog) => {
          const result = await send();
          dialog.close();
          onDone();
          showWarnings(result.warnings);
        },
      },
      plan.action,
    ],
  );
}

export function evict({ group, member, remainingMembers, session, tags, onDone }) {
  const audit = auditFields(session);
  const owned = [...new Set([...member.reads, ...member.draining])].sort((a, b) => a - b);
  const send = (options) => remove(adminPath(group, "members", member.id), { ...audit.body(), ...options });
  const plan = optionalPlan(send);
  new Dialog(
    ["Evict a member of ", isolated(group.name), " of ", isolated(group.stream)],
    [
      h(
        "p",
        {},
        chip(tags, member.id),
        " ",
        h("strong", { class: "name" }, member.id),
        " is fenced immediately. ",
        owned.length
          ? `Its ${plural(owned.length, "shard")} (${ranges(owned)}) will be under a shard hold until its lease expires, then ${remainingMembers ? "reassigned" : "unowned until a consumer joins"}.`
          : "It owns no shards.",
      ),
      h(
        "p",
        { class: "muted" },
        "The member can rejoin, which may end the shard hold early. Stop its process if it keeps reading or must not rejoin.",
      ),
      audit.fields,
      plan.element,
    ],
    [
      {
        text: "Evict",
        danger: true,
        run: async (dialog) => {
          await send();
          dialog.close();
          onDone();
        },
      },
      plan.action,
    ],
  );
}

/** Opens the repair dialog with the coordinator's plan for the stream. */
export function repair({ group, session, onDone }) {
  const audit = auditFields(session);
  const endpoint = `streams/${path(group.stream)}/repair`;
  const plan = h("div", { class: "plan", "aria-live": "polite" });
  const indexes = (list) => shards(list.map((item) => item.shardIndex));
  new Dialog(
    ["Repair the shards of ", isolated(group.stream)],
    [
      h(
        "p",
        {},
        "Missing keys and Redis consumer groups are recreated for every group of the stream. A recreated group starts at the beginning of the shard, so no message is skipped, but messages may be processed again.",
      ),
      audit.fields,
      plan,
    ],
    [
      {
        text: "Show plan",
        run: async () => {
          const { createdShards, groups } = await post(endpoint, { ...audit.body(), dryRun: true });
          replace(
            plan,
            createdShards.length ? h("p", {}, `Recreate ${indexes(createdShards)}, empty.`) : null,
            groups.map((row) =>
              h(
                "p",
                {},
                "Recreate ",
                isolated(row.consumerGroup),
                ` on ${indexes(row.shards)}, with ${plural(row.messages, "message")} to read.`,
              ),
            ),
            groups.length ? null : h("p", {}, "Nothing is missing."),
          );
        },
      },
      {
        text: "Repair",
        danger: true,
        run: async (dialog) => {
          await post(endpoint, audit.body());
          dialog.close();
          onDone();
        },
      },
    ],
  );
}

export function removeGroup({ group, liveMembers, backlog, session, onDone }) {
  const audit = auditFields(session);
  const name = textField(["Type the group name, ", isolated(group.name)], "", {
    required: true,
    spellcheck: "false",
  });
  const force = checkField("Force deletion despite live members, a running resize or corrupt metadata");
  const fromRedis = checkField(
    "Also remove it from Redis, and give up the messages that it has not processed",
  );
  const send = (options) =>
    remove(adminPath(group), {
      ...audit.body(),
      force: force.input.checked,
      fromRedis: fromRedis.input.checked,
      ...options,
    });
  const plan = optionalPlan(send);
  fromRedis.input.addEventListener("input", () => replace(plan.element));
  new Dialog(
    ["Delete the group ", isolated(group.name), " of ", isolated(group.stream)],
    [
      h(
        "p",
        {},
        "The group ",
        h("strong", { class: "name" }, group.name),
        " of ",
        h("strong", { class: "name" }, group.stream),
        " is deleted and its members stop reading. Messages are kept. Unless you remove it from Redis, its position is kept too, and retention and scale-ins wait for the messages that it has not read.",
      ),
      liveMembers
        ? h(
            "p",
            {},
            badge(plural(liveMembers, "live member"), "bad"),
            " They stop after their next heartbeat.",
          )
        : null,
      backlog?.lag
        ? h(
            "p",
            { class: "error" },
            `The group leaves ${backlog.lagIsAtLeast ? "at least " : ""}${plural(backlog.lag, "unprocessed message")}.`,
          )
        : null,
      name.element,
      fromRedis.element,
      force.element,
      audit.fields,
      plan.element,
    ],
    [
      {
        text: "Delete group",
        danger: true,
        run: async (dialog) => {
          // Compare escaped names, because invisible characters cannot be typed.
          if (escapeInvisible(name.input.value) !== escapeInvisible(group.name))
            throw new Error("The name does not match the group.");
          await send();
          dialog.close();
          onDone();
        },
      },
      plan.action,
    ],
  );
}

/** Opens the dialog that removes the Redis consumer group of a deleted or unmanaged group. */
export function removeFromRedis({ group, session, onDone }) {
  const force = checkField("Force the removal even if another application may use the group");
  const send = (body) => remove(adminPath(group), { ...body, fromRedis: true, force: force.input.checked });
  confirmPlan({
    title: ["Remove ", isolated(group.name), " of ", isolated(group.stream), " from Redis"],
    text: "Its position and pending list are lost. Retention and scale-ins no longer wait for it.",
    fields: [force],
    action: "Remove",
    session,
    onDone,
    send,
    show: (plan) => [
      plan.removal.unmanaged
        ? null
        : h("p", { class: "error" }, "The group exists again, and would be deleted."),
      removalPlan(plan),
      warnings(plan),
    ],
  });
}
