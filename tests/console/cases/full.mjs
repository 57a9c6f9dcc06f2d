// A Redis that takes no writes: the group's page says why and what to do, and blames no member.

import assert from "node:assert/strict";
import { call, createStream, Member, settle } from "../lib/member.mjs";

export default async function ({ page, url, ask, until }) {
  await createStream(url, "orders", 4);
  const member = new Member(url, "worker-a");
  await settle(url, [member]);
  await page.goto(`${url}/console#/group/orders/billing`);
  await page.locator(".cells .cell").first().waitFor();
  await ask("full");
  await member.beat().then(() => assert.fail("nothing can be recorded"), () => null);
  await until("the page says why", async () => /maxmemory.*give it more, or remove data/.test(await page.locator(".group-page .refusal").innerText()));
  const { reason } = await call(url, "GET", "monitoring/health");
  assert.ok((await page.locator(".group-page .refusal").innerText()).includes(reason), "in the words of health");
  assert.match(await page.locator(".group-head").innerText(), /REDIS_UNAVAILABLE/);
  const recorded = async () => {
    await until("what was recorded last is there", async () => /what was recorded last/.test(await page.locator(".group-page").innerText()));
    assert.equal(await page.locator(".cells .cell").count(), 4);
    assert.match((await page.locator(".members tbody tr").innerText()).replace(/\s+/g, " "), /worker-a.* as recorded last 4 shards 0–3/);
    await until("the history is there", async () => /worker-a joined/.test((await page.locator(".history").innerText()).replace(/\s+/g, " ")));
    assert.doesNotMatch(await page.locator(".group-page").innerText(), /any moment|no heartbeat|silent|not live/i);
  };
  await recorded();
  // Also for who comes only now, and when its lease would be over.
  await page.reload();
  await recorded();
  await ask("empty");
  await until("it is over", async () => (await page.locator(".group-head").innerText()).includes("STABLE") && (await page.locator(".group-page .refusal").count()) === 0);
}
