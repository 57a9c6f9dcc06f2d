// From the front page to a stuck shard, and the repair of a missing key.

import assert from "node:assert/strict";
import { openTab } from "../lib/browser.mjs";
import { createStream, Member, settle } from "../lib/member.mjs";

export default async function ({ page, url, ask, until }) {
  await createStream(url, "audit", 1);
  await createStream(url, "orders", 3);
  await settle(url, [new Member(url, "worker-a")]);
  await page.goto(`${url}/console`);
  const verdict = page.locator(".verdict");
  const says = (pattern) => until(`the verdict is ${pattern}`, async () => pattern.test(await verdict.innerText()));
  await says(/^Nothing is behind or stuck\s*Published.*Total lag\s+0\s.*Sampled\s+\d+ s ago/s);

  await ask("backlog");
  await says(/^1 group needs attention\s*Published.*Total lag\s+14,093/s);
  const first = page.locator(".groups tbody tr").first();
  assert.match(await first.innerText(), /orders\s+A message is waiting\s+[\d.,]+\/s[\s\S]*14,093/);
  assert.equal(await first.locator(".badge").count(), 1);
  await first.locator(".group-link").click();
  await openTab(page, "Coordination");
  await until("the actor is one click away", async () => /Actor\s+\w+/.test(await page.locator(".coordination").innerText()));
  assert.deepEqual(await page.locator(".group-head .badge").allInnerTexts(), ["A message is waiting"]);
  assert.match(await page.locator(".group-head").innerText(), /^A message is waiting\s+Published.*Acknowledged.*Lag\s+14,093 \(14,093\sunread, 0\spending/s);
  await openTab(page, "Shards");
  await until("the map marks the shard", async () => /stalled\s+hot: 14,090/.test(await page.locator('#shard-1[data-flow="hot"]').innerText()));
  assert.equal(await page.locator("#shard-0[data-flow]").count(), 0);

  const order = () => page.locator(".shard-lag tbody tr").evaluateAll((rows) => rows.map((row) => row.dataset.key).join());
  assert.equal(await order(), "1,2,0");
  for (const [column, direction, expected] of [["Lag", "ascending", "0,2,1"], ["Shard", "ascending", "0,1,2"], ["Shard", "descending", "2,1,0"]]) {
    await page.locator(`[data-key="sort-${column}"]`).click();
    assert.deepEqual([await order(), await page.locator(".shard-lag th[aria-sort]").getAttribute("aria-sort")], [expected, direction]);
  }

  await openTab(page, "Overview");
  await ask("DEL orders:0");
  await page.locator(".group-head .badge.bad").waitFor();
  await page.getByRole("button", { name: "Repair shards" }).click();
  const dialog = page.locator("dialog");
  await dialog.getByLabel("Requested by").fill("ops");
  await dialog.getByLabel("Reason").fill("the key was deleted");
  await dialog.getByRole("button", { name: "Show plan" }).click();
  await until("the plan is shown", async () => (await dialog.innerText()).includes("Recreate billing on shard 0"));
  await dialog.getByRole("button", { name: "Repair", exact: true }).click();
  await page.locator('[data-problem="SHARD_MISSING"]').waitFor({ state: "detached" });
  // The page reads the lag separately, so it can still be the lower bound from before the repair.
  await until("the lag is exact again", async () => /Lag\s+14,093/.test(await page.locator(".group-head").innerText()));
  await page.getByRole("button", { name: "Delete group" }).click();
  await dialog.getByLabel("Type the group name").fill("billing");
  await dialog.getByLabel("Force deletion").check();
  await dialog.getByRole("button", { name: "Show plan" }).click();
  await dialog.getByText("leaves 14093 unprocessed messages").waitFor();

  await ask("ACL SETUSER default -xinfo");
  await page.goto(`${url}/console#/`);
  await says(/^2 groups are degraded/);
  assert.match(await first.innerText(), /The sample is stale/);
}
