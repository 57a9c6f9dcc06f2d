// Dialogs for a group's settings, pauses and seeks.

import { h, isolated, replace } from "./dom.js";
import { adminPath, post, remove } from "./api.js";
import { count, plural, time } from "./format.js";
import { Dialog, durationField, positionField, textField } from "./dialog.js";
import { auditFields } from "./actions.js";

function shardsField() {
  const { input, element } = textField(
    "Shards",
    "",
    { pattern: " *\\d{1,9}( *, *\\d{1,9})* *" },
    "Indexes, separated by commas. Leave empty for all shards.",
  );
  return { input, element, value: () => (input.value ? input.value.split(",").map(Number) : null) };
}

/** Opens a dialog that sends `body()` to one of the group's endpoints. */
function open({ group, session, onDone }, { title, text, content, endpoint, body, send = post }) {
  const audit = auditFields(session);
  new Dialog(
    [`${title} `, isolated(group.name)],
    [h("p", {}, text), content, audit.fields],
    [
      {
        text: title,
        run: async (dialog) => {
          await send(adminPath(group, endpoint), { ...body(), ...audit.body() });
          dialog.close();
          onDone();
        },
      },
    ],
  );
}

export function settings(context, controls = {}) {
  const hint = "Leave empty to use the coordinator's value.";
  const lease = durationField("Lease in seconds", controls.memberLeaseTtlMs, 1_000, hint);
  const timeout = durationField("Rebalance timeout in seconds", controls.rebalanceTimeoutMs, 1_000, hint);
  open(context, {
    title: "Configure",
    text: "A shorter lease replaces a crashed consumer sooner, but tolerates shorter outages of the coordinator and Redis.",
    content: [lease.element, timeout.element],
    endpoint: "settings",
    body: () => ({ memberLeaseTtlMs: lease.value(), rebalanceTimeoutMs: timeout.value(), reset: true }),
  });
}

export function pause(context) {
  const shards = shardsField();
  const length = durationField("Duration in minutes", null, 60_000, "Leave empty to pause until resumed.");
  open(context, {
    title: "Pause",
    text: "Consumers finish the messages in flight and stay connected. Producers are not affected.",
    content: [shards.element, length.element],
    endpoint: "pause",
    body: () => ({ shards: shards.value(), durationMs: length.value() }),
  });
}

export function resume(context) {
  const shards = shardsField();
  open(context, {
    title: "Resume",
    text: "Consumers continue where they stopped.",
    content: shards.element,
    endpoint: "resume",
    body: () => ({ shards: shards.value() }),
  });
}

export function cancelSeek(context) {
  open(context, {
    title: "Stop the seek of",
    text: "Cursors that have already moved stay there.",
    endpoint: "seek",
    send: remove,
    body: () => ({}),
  });
}

/** Opens the seek dialog. The user must preview the effect before confirming. */
export function seek({ group, session, onDone, suggested = "" }) {
  const position = positionField("Position", { required: true, value: suggested });
  const shards = shardsField();
  const audit = auditFields(session);
  const plan = h("div", { class: "plan", "aria-live": "polite" });
  const selection = () => ({ to: position.value(), shards: shards.value() });
  const send = (dryRun) => post(adminPath(group, "seek"), { ...selection(), ...audit.body(), dryRun });
  const preview = {
    text: "Show effect",
    run: async () => {
      const previewed = JSON.stringify(selection());
      const { impact } = await send(true);
      if (previewed !== JSON.stringify(selection())) return;
      const bound = impact.isAtLeast ? "at least " : "";
      replace(
        plan,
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
      );
      confirm.hidden = false;
    },
  };
  const dialog = new Dialog(
    ["Seek ", isolated(group.name)],
    [
      h(
        "p",
        {},
        "The group continues at the position, in order. Earlier messages count as processed, even if they are pending.",
      ),
      position.element,
      shards.element,
      audit.fields,
      plan,
    ],
    [
      preview,
      {
        text: "Seek",
        danger: true,
        run: async () => {
          await send(false);
          dialog.close();
          onDone();
        },
      },
    ],
  );
  const confirm = dialog.buttons[1];
  confirm.hidden = true;
  for (const { input } of [position, shards]) {
    input.addEventListener("input", () => {
      confirm.hidden = true;
      replace(plan);
    });
  }
}
