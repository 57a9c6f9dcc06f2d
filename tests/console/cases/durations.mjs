// Forms take the durations that the rsc command takes.

import assert from "node:assert/strict";
import vectors from "../../../crates/protocol/tests/duration-vectors.json" with { type: "json" };
import { parseDuration } from "../../../src/console/assets/fields.js";

export default function () {
  for (const [text, milliseconds] of Object.entries(vectors.milliseconds)) {
    assert.equal(parseDuration("Lease", text), milliseconds, text);
  }
  for (const text of vectors.refused) assert.throws(() => parseDuration("Lease", text), { message: /^Lease: / }, text);
}
