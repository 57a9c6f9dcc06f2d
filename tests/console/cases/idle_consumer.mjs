// A consumer that sends heartbeats but neither confirms grants nor drains removed shards.

import assert from "node:assert/strict";
import { openTab } from "../lib/browser.mjs";
import { call, createStream, startHeartbeats, Member, settle } from "../lib/member.mjs";

export default async function ({ page, url, ask, until }) {
  await createStream(url, "orders", 4);
  const lazy = new Member(url, "lazy");
  const { beat } = lazy;
  lazy.beat = async function () {
    const response = await beat.call(this);
    this.owned = [];
    return response;
  };
  const idle = startHeartbeats([lazy], 200);
  await page.goto(`${url}/console#/group/orders/billing`);
  const reasonText = async (reason) => (await page.locator(`.problems li[data-problem="${reason}"]`).allInnerTexts()).join(" ").replace(/\s+/g, " ");
  await until("the duration and next step are shown", async () => /lazy.*for \d+ s.*not confirmed.*stop its process and evict it/i.test(await reasonText("REBALANCING")));
  await page.getByRole("button", { name: "Evict the member" }).click();
  assert.match(await page.locator("dialog").innerText(), /Evict a member.*lazy/s);
  await page.keyboard.press("Escape");
  await openTab(page, "Shards");
  const row = (await page.locator(".members tr", { hasText: "lazy" }).innerText()).replace(/\s+/g, " ");
  assert.match(row, /0 shards target 4 granted 0–3, not reading yet, for \d+ s/);
  await idle.stop();

  // The member now reports ownership but still reads nothing.
  lazy.beat = beat;
  await settle(url, [lazy]);
  const heartbeats = startHeartbeats([lazy], 200);
  await ask("XADD orders:2");
  await ask("XADD orders:3");
  await call(url, "POST", "streams/orders/scale", { targetShardCount: 2, requestedBy: "test", reason: "test" });
  await openTab(page, "Overview");
  await until("the stall is shown", async () => /"lazy" is not draining shards 2-3.*Look for a failing/.test(await reasonText("RESIZE_BLOCKED")));
  assert.equal(await page.locator('.problems li[data-problem="RESIZE_BLOCKED"]').count(), 1, "once for both shards");
  await page.locator('[data-problem="RESIZE_BLOCKED"]').getByRole("link", { name: "Show the keys" }).click();
  await until("the keys have the focus", () => page.evaluate(() => /^Blocked and busy keys/i.test(document.activeElement.innerText)));
  await page.locator('[data-problem="RESIZING"]').getByRole("link", { name: "Show the resize" }).click();
  await page.locator(".migration.active").waitFor();
  await page.goto(`${url}/console#/`);
  await until("the overview shows the stall", async () => /The resize is blocked/.test(await page.locator("main").innerText()));
  await heartbeats.stop();
}
