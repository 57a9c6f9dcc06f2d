// The page stays responsive with 10,000 shards and 1,000 members.

import assert from "node:assert/strict";
import { createStream, Member } from "../lib/member.mjs";

export default async function ({ page, url, until }) {
  await createStream(url, "orders", 10_000);
  const members = Array.from({ length: 1_000 }, (_, number) => new Member(url, `worker-${String(number).padStart(4, "0")}`));
  // Join in batches, retrying requests that time out on a busy machine.
  const join = async (member) => {
    for (let tries = 0; ; tries += 1) {
      try {
        return await member.beat();
      } catch (error) {
        if (tries >= 5) throw error;
      }
    }
  };
  for (let at = 0; at < members.length; at += 100) await Promise.all(members.slice(at, at + 100).map(join));
  await page.goto(`${url}/console#/group/orders/billing/shards`);
  await page.locator("canvas.picture").waitFor({ timeout: 60_000 });
  await until("all members are counted", async () => /1,000 live members/.test(await page.locator(".members-panel").innerText()));
  assert.match(await page.locator("canvas.picture").getAttribute("aria-label"), /10,000 shards/);
  const elements = await page.evaluate(() => document.querySelectorAll("*").length);
  assert.ok(elements < 3_000, `${elements} elements`);
  // Input is handled while refreshes are running.
  await page.locator("canvas.picture").focus();
  for (let step = 0; step < 5; step += 1) {
    const startedAt = Date.now();
    await page.keyboard.press("ArrowRight");
    await until("it is chosen", async () => (await page.locator(".detail strong").innerText()) === `Shard ${step}`);
    assert.ok(Date.now() - startedAt < 5_000, `${Date.now() - startedAt} ms`);
  }
  await page.getByLabel("Filter members by id").fill("0777");
  await until("one is found", async () => (await page.locator(".members tbody tr").count()) === 1);
  assert.match(await page.locator(".members tbody").innerText(), /worker-0777/);
  const fits = await page.evaluate(() => document.documentElement.scrollWidth <= document.documentElement.clientWidth);
  assert.ok(fits);
}
