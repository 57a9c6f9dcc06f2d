// The frames from the child, however the socket divides them.

import assert from "node:assert/strict";
import { test } from "node:test";

import { doneFrames, Frame, FrameSplitter, jsonFrame, Kind, PublishCall } from "../dist/frames.js";

test("the greeting and the frames survive every size of chunk", () => {
  const values = [{ text: "é\n" }, {}, { text: "x".repeat(40) }];
  const output = Buffer.concat([Buffer.from('{"id":1}\n'), ...values.map(jsonFrame)]);
  for (let size = 1; size <= output.length; size++) {
    const read: unknown[] = [];
    const splitter = new FrameSplitter((frame) => read.push(frame.json()));
    for (let start = 0; start < output.length; start += size)
      splitter.add(output.subarray(start, start + size));
    assert.deepEqual(read, [{ id: 1 }, ...values], `chunks of ${size}`);
  }
});

test("a number keeps its upper half", () => {
  const frame = doneFrames([2 ** 53 - 1]);
  assert.equal(frame.toString("hex"), "0800000002ffffffffffff1f00");
  assert.equal(new Frame(Kind.done, frame, 5, frame.length).i64(), 2 ** 53 - 1);
});

test("a publish has the bytes from the time of its call", () => {
  const value = Buffer.of(0xff);
  const call = new PublishCall();
  call.add({ key: "ké", fields: [["n", value]] });
  value[0] = 0;
  const frame = Buffer.concat(call.toFrame(7, 2, 5, { traceparent: "p" }));
  const stamp = "0500000000000000 0500000000000000";
  const start = `4200000003 0700000000000000 0200000000000000 ${stamp} 0100000070 ffffffff 01000000`;
  const message = "030000006bc3a9 01000000 010000006e 01000000ff";
  assert.equal(frame.toString("hex"), (start + message).replaceAll(" ", ""));
});
