// Unknown values are shown as unknown, never as 0.

import assert from "node:assert/strict";
import { openTab } from "../lib/browser.mjs";
import { createStream, Member, settle } from "../lib/member.mjs";

export default async function ({ page, url, until }) {
  // The memory store has no streams, so the lag is unknown.
  await createStream(url, "orders", 2);
  const [a, b] = [new Member(url, "worker-a"), new Member(url, "worker-b")];
  await settle(url, [a]);
  await page.goto(`${url}/console`);
  const lag = page.locator('.groups td[data-label="Lag"]');
  await until("the lag is unknown", async () => (await lag.innerText()).trim() === "unknown");
  assert.equal(await page.locator(".verdict").innerText(), "1 group is not sampled yet");
  assert.match(await page.locator('.groups td[data-label="Status"]').innerText(), /^unknown/);
  await page.goto(`${url}/console#/group/orders/billing`);
  await until("the charts have no data", async () => (await page.locator(".chart-value").allInnerTexts()).every((text) => text.includes("unknown")) && (await page.locator(".chart-scale").first().innerText()).includes("no data"));
  assert.equal(await page.locator(".chart .dot").count(), 0, "unknown values are not plotted");

  // This member does not report drain progress.
  a.ignoresRevocation = true;
  await b.beat();
  await a.beat();
  await openTab(page, "Shards");
  const cell = page.locator('.cells .cell[data-state="DRAINING"]');
  await cell.first().waitFor();
  assert.match(await cell.locator(".note").first().innerText(), /^\? in flight/);
  await openTab(page, "Overview");
  const reason = page.locator('.problems li[data-problem="REBALANCING"]', { hasText: "has not released" });
  await until("the in-flight count is unknown", async () => /drain progress not reported/.test(await reason.innerText()));
  await openTab(page, "Shards");
  assert.equal(await page.locator(".members .unknown").first().innerText(), "unknown");
  await cell.first().click();
  assert.match(await page.locator(".detail").innerText(), /In flight\s+unknown/);
}
