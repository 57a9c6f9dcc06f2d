// When Redis rejects writes, the page reports that instead of missing heartbeats.

import assert from "node:assert/strict";
import { openTab } from "../lib/browser.mjs";
import { call, createStream, Member, settle } from "../lib/member.mjs";

export default async function ({ page, url, ask, until }) {
  await createStream(url, "orders", 4);
  const member = new Member(url, "worker-a");
  await settle(url, [member]);
  await page.goto(`${url}/console#/group/orders/billing/shards`);
  await page.locator(".cells .cell").first().waitFor();
  await ask("reject");
  await member.beat().then(() => assert.fail("the heartbeat should fail"), () => null);
  await until("the cause is shown", async () => /NOREPLICAS.*reconnect enough replicas/.test(await page.locator(".group-page .error").innerText()));
  const { reason } = await call(url, "GET", "monitoring/health");
  assert.ok((await page.locator(".group-page .error").innerText()).includes(reason), "matches the health endpoint");
  assert.match(await page.locator(".group-head").innerText(), /The group is unavailable/);
  const expectPersistedState = async () => {
    await openTab(page, "Shards");
    await until("the persisted state is shown", async () => /last persisted state/.test(await page.locator(".group-page").innerText()));
    assert.equal(await page.locator(".cells .cell").count(), 4);
    assert.match((await page.locator(".members tbody tr").innerText()).replace(/\s+/g, " "), /worker-a.* as last persisted 4 shards 0–3/);
    await openTab(page, "Coordination");
    await until("the history is there", async () => /worker-a joined/.test((await page.locator(".history").innerText()).replace(/\s+/g, " ")));
    for (const tab of ["Coordination", "Shards", "Overview"]) {
      await openTab(page, tab);
      assert.doesNotMatch(await page.locator(".group-page").innerText(), /any moment|no heartbeat|missing heartbeats|not live/i);
    }
  };
  await expectPersistedState();
  // A fresh page load shows the same state.
  await page.reload();
  await expectPersistedState();
  await ask("accept");
  await until("the group recovers", async () => (await page.locator(".group-head .badge.bad").count()) === 0 && (await page.locator(".group-page .error").count()) === 0);
}
