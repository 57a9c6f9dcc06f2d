// A shard returns to its owner's target while the owner is still draining it.

import assert from "node:assert/strict";
import { call, createStream, Member, settle } from "../lib/member.mjs";

export default async function ({ page, url }) {
  await createStream(url, "orders", 2);
  const [a, b] = [new Member(url, "worker-a"), new Member(url, "worker-b")];
  await settle(url, [a]);
  a.inFlight = 3;
  await b.beat();
  await a.beat();
  await a.beat();
  await b.leave();

  await page.goto(`${url}/console#/group/orders/billing/shards`);
  const cells = page.locator(".cells .cell");
  await cells.first().waitFor();
  const shown = await cells.evaluateAll((all) => all.map((cell) => cell.dataset.state));
  assert.deepEqual(shown, ["OWNED", "DRAINING"]);
  const { shards: rows } = await call(url, "GET", "monitoring/streams/orders/groups/billing/assignments");
  assert.deepEqual(rows.map((row) => row.targetMemberId), ["worker-a", "worker-a"]);
  assert.deepEqual(rows.map((row) => row.state), shown);
}
