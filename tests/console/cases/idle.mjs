// Consumers that send heartbeats and read nothing: shards that were granted, and a removed one in which nothing moves.

import assert from "node:assert/strict";
import { call, createStream, keepBeating, Member, settle } from "../lib/member.mjs";

export default async function ({ page, url, ask, until }) {
  await createStream(url, "orders", 4);
  const lazy = new Member(url, "lazy");
  const { beat } = lazy;
  lazy.beat = async function () {
    const answer = await beat.call(this);
    this.owned = [];
    return answer;
  };
  const idle = keepBeating([lazy], 200);
  await page.goto(`${url}/console#/group/orders/billing`);
  const why = async (reason) => (await page.locator(`.reasons li[data-reason="${reason}"]`).allInnerTexts()).join(" ").replace(/\s+/g, " ");
  await until("it says since when, and what to do", async () => /not confirmed .*lazy.*for \d+ s.*look at that consumer, or evict it/i.test(await why("NOT_CONFIRMED")));
  const row = (await page.locator(".members tr", { hasText: "lazy" }).innerText()).replace(/\s+/g, " ");
  assert.match(row, /0 shards should read 4 granted 0–3, not reading yet, for \d+ s/);
  await idle.stop();

  // It says that it reads, and does not.
  lazy.beat = beat;
  await settle(url, [lazy]);
  const beating = keepBeating([lazy], 200);
  await ask("a record in orders:2");
  await ask("a record in orders:3");
  await call(url, "POST", "streams/orders/scale", { targetShardCount: 2, requestedBy: "test", reason: "test" });
  await until("it says that the drain stands still", async () => /To go: shards 2, 3\. Nothing has moved there since .*look at the consumer lazy first/.test(await why("STALLED")));
  assert.equal(await page.locator('.reasons li[data-reason="STALLED"]').count(), 1, "once for both shards");
  assert.match((await page.locator(".migration.active tbody tr").allInnerTexts()).join(" | ").replace(/\s+/g, " "), /^2, 3 [^|]*2 undelivered, 0 pending[^|]*$/);
  assert.match((await page.locator(".migration.active").innerText()).replace(/\s+/g, " "), /Nothing has moved there since .*look at the consumer lazy/);
  await page.goto(`${url}/console#/`);
  await until("the overview says so, too", async () => /The change of the shard count stands still/.test(await page.locator("main").innerText()));
  await beating.stop();
}
