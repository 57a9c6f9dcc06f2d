// A scale-in while a member with a long id does not release its shards.

import assert from "node:assert/strict";
import { openTab } from "../lib/browser.mjs";
import { call, createStream, startHeartbeats, Member, settle } from "../lib/member.mjs";

const [SLOW, NEXT] = ["application-server-7f9c6d5b8f-xk2lq", "application-server-7f9c6d5b8f-p4tzw"];

export default async function ({ page, url, ask, until }) {
  await createStream(url, "orders", 4);
  const [slow, next] = [new Member(url, SLOW), new Member(url, NEXT)];
  await settle(url, [slow]);
  await ask("XADD orders:3");
  slow.inFlight = 1;
  await call(url, "POST", "streams/orders/scale", { targetShardCount: 2, requestedBy: "test", reason: "less traffic" });
  const running = async () => (await call(url, "GET", "monitoring/streams/orders/groups/billing/migrations")).migrations.at(-1);
  await until("shard 2 is drained", async () => (await running()).retiredShards.some((item) => item.shardIndex === 2));
  const heartbeats = startHeartbeats([slow, next]);

  await page.goto(`${url}/console#/group/orders/billing`);
  await until("the owner is named", async () => (await page.locator(".problems").innerText()).includes(`"${SLOW}" has not released`));

  await openTab(page, "Shards");
  const evict = page.getByRole("button", { name: `Evict ${SLOW}` });
  const lines = await evict.evaluate((button) => {
    const range = document.createRange();
    range.selectNodeContents(button);
    return new Set([...range.getClientRects()].map((item) => Math.round(item.top))).size;
  });
  assert.equal(lines, 1, "the button label must not wrap");
  const members = await page.locator(".members").evaluate((table) => ({ width: table.scrollWidth, available: table.parentElement.clientWidth }));
  assert.ok(members.width <= members.available, `the members are ${members.width} wide in ${members.available}`);
  await heartbeats.stop();
}
