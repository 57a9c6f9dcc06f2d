// Both pages warn about a fenced consumer that keeps reading, although the group is stable.

import assert from "node:assert/strict";
import { openTab } from "../lib/browser.mjs";
import { call, createStream, startHeartbeats, Member, settle } from "../lib/member.mjs";

export default async function ({ page, url, until }) {
  await createStream(url, "orders", 4, ["audit", "billing"]);
  const fenced = new Member(url, "zombie");
  await settle(url, [fenced]);
  const { epoch, owned } = fenced;
  await call(url, "DELETE", "streams/orders/groups/billing/members/zombie", { requestedBy: "test", reason: "test" });
  const zombie = startHeartbeats([{ beat: () => Object.assign(fenced, { epoch, owned }).beat() }], 200);
  const other = startHeartbeats([new Member(url, "worker-b")], 200);
  await page.goto(`${url}/console`);
  const first = page.locator(".groups tbody tr").first();
  await until("it comes first", async () => /billing[\s\S]*former member still reads/i.test(await first.innerText()));
  const lines = await page.evaluate(() => Object.assign(document.querySelector(".groups tbody .number"), { textContent: "12,345,678,901" }).getClientRects().length);
  assert.equal(lines, 1, "numbers must not wrap");
  await first.locator(".group-link").click();
  const reason = page.locator('.problems li[data-problem="MEMBER_MISBEHAVING"]');
  await until("the member is named", async () => /"zombie".*granted to "worker-b", so two consumers may be reading.*stop its process/s.test(await reason.innerText()));
  assert.match(await page.locator(".group-head").innerText(), /former member still reads/i);
  await openTab(page, "Shards");
  assert.match(await page.locator(".members tr", { hasText: "zombie" }).innerText(), /still reports 0–3/);
  await zombie.stop();
  await until("the warning clears", async () => (await page.locator(".problems .stable").count()) === 1);
  await other.stop();
}
