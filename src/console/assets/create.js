// Dialogs that create a stream or add a group to one.

import { h, isolated } from "./dom.js";
import { adminPath, path, post } from "./api.js";
import { Dialog, field, positionField, textField } from "./dialog.js";
import { auditFields, showWarnings } from "./actions.js";
import { groupUrl } from "./urls.js";

function nameField(label, properties, hint) {
  return textField(label, "", { spellcheck: "false", ...properties }, hint);
}

/** Opens a dialog whose `send` returns the new group and the response. It leads to the group's page. */
function open({ session, onDone }, { title, text, fields, send }) {
  const audit = auditFields(session);
  const run = async (dialog) => {
    const { group, response } = await send(audit.body());
    dialog.close();
    if (!response.warnings?.length) {
      location.hash = groupUrl(group);
      return;
    }
    // Navigating would close the warnings.
    onDone();
    showWarnings(response.warnings);
  };
  new Dialog(
    title,
    [h("p", {}, text), fields.map((item) => item.element), audit.fields],
    [{ text: "Create", run }],
  );
}

export function createStream(context) {
  const stream = nameField("Stream name", { required: true });
  const name = nameField("First group", {}, "Leave empty to name it after the stream.");
  const shards = field(
    "Shards",
    (id) => h("input", { id, type: "number", min: 1, step: 1, inputmode: "numeric" }),
    "At most this many consumers of a group read at once. Leave empty for the coordinator's default.",
  );
  open(context, {
    title: "Create a stream",
    text: "Producers and consumers can use the stream as soon as it is created.",
    fields: [stream, name, shards],
    send: async (audit) => {
      const streamName = stream.input.value.trim();
      const group = { stream: streamName, name: name.input.value.trim() || streamName };
      const response = await post(`streams/${path(group.stream)}`, {
        consumerGroups: [group.name],
        initialShardCount: shards.input.value === "" ? null : Number(shards.input.value),
        ...audit,
      });
      return { group, response };
    },
  });
}

export function createGroup({ stream, ...context }) {
  const name = nameField("Group name", { required: true });
  const start = positionField(
    "Start position",
    {},
    "Leave empty to read all messages, or to continue where a deleted group of this name stopped.",
  );
  open(context, {
    title: ["Add a group to ", isolated(stream)],
    text: "Each group receives every message. Retention keeps a message until all groups have acknowledged it.",
    fields: [name, start],
    send: async (audit) => {
      const group = { stream, name: name.input.value.trim() };
      return { group, response: await post(adminPath(group), { startPosition: start.value(), ...audit }) };
    },
  });
}
