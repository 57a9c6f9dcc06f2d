// Dialogs that create a stream or add a group to one. Both lead to the group's page.

import { isolated } from "./dom.js";
import { adminPath, path, post } from "./api.js";
import { confirmChange } from "./changes.js";
import { describePosition } from "./controls.js";
import { countField, positionField, textField } from "./fields.js";
import { plural } from "./format.js";
import { groupUrl } from "./urls.js";

/** @param {ChangeContext} context */
export function createStream(context) {
  const stream = textField("Stream name", "", { required: true, spellcheck: "false" });
  const name = textField(
    "First group",
    "",
    { spellcheck: "false" },
    "Leave empty to name it after the stream.",
  );
  const shards = countField(
    "Shards",
    {},
    "At most this many consumers of a group read at once. Leave empty for the default, or a former stream's count.",
  );
  const streamName = () => stream.input.value.trim();
  const groupName = () => name.input.value.trim() || streamName();
  confirmChange(context, {
    title: "Create a stream",
    text: "Producers and consumers can use the stream as soon as it is created.",
    fields: [stream, name, shards],
    action: "Create",
    /** @returns {Promise<Api.CreateStreamResponse>} */
    send: (body) =>
      post(`streams/${path(streamName())}`, {
        consumerGroups: [groupName()],
        initialShardCount: shards.input.value === "" ? null : Number(shards.input.value),
        ...body,
      }),
    report: (result) => [
      isolated(result.streamPrefix),
      ` was created with ${plural(result.shardCount, "shard")}.`,
    ],
    nextUrl: (result) => groupUrl({ stream: result.streamPrefix, name: groupName() }),
  });
}

/**
 * @param {ChangeContext} context
 * @param {string} stream
 */
export function createGroup(context, stream) {
  const name = textField("Group name", "", { required: true, spellcheck: "false" });
  const start = positionField(
    "Start position",
    {},
    "Leave empty to read all messages, or to continue where a deleted group of this name stopped.",
  );
  confirmChange(context, {
    title: ["Add a group to ", isolated(stream)],
    text: "Each group receives every message. Retention keeps a message until all groups have acknowledged it.",
    fields: [name, start],
    action: "Create",
    /** @returns {Promise<Api.GroupResponse>} */
    send: (body) =>
      post(adminPath({ stream, name: name.input.value.trim() }), { startPosition: start.value(), ...body }),
    report: ({ consumerGroup, startPosition }) => [
      isolated(consumerGroup),
      startPosition ? [" was added, and starts at ", describePosition(startPosition), "."] : " was added.",
    ],
    nextUrl: (result) => groupUrl({ stream, name: result.consumerGroup }),
  });
}
