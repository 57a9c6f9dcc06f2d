// The connection indicator during a coordinator restart and a Redis outage.

import assert from "node:assert/strict";
import { openTab } from "../lib/browser.mjs";
import { createStream, Member, settle } from "../lib/member.mjs";

export default async function ({ page, url, ask, until }) {
  await createStream(url, "orders", 4);
  const a = new Member(url, "worker-a");
  await settle(url, [a]);
  await page.goto(`${url}/console#/group/orders/billing/shards`);
  await page.locator(".cells .cell").first().waitFor();
  const live = page.locator("#live");
  const banner = page.locator("#banner");
  await until("it is live", async () => (await live.innerText()) === "live");
  assert.equal(await banner.isVisible(), false);

  await ask("kill");
  await until("the outage is shown", async () => (await live.innerText()) === "not live" && /Not live for \d+ s, trying again/.test(await banner.innerText()));
  await until("the outage timer advances", async () => Number(/for (\d+) s/.exec(await banner.innerText())?.[1] ?? 0) >= 3);
  // Previously loaded data stays visible.
  assert.equal(await page.locator(".cells .cell").count(), 4);

  await ask("start");
  await until("it is live again", async () => (await live.innerText()) === "live" && !(await banner.isVisible()));
  const b = new Member(url, "worker-b");
  await b.beat();
  await openTab(page, "Coordination");
  await until("events arrive again", async () => (await page.locator(".timeline").innerText()).replace(/\s+/g, " ").includes("worker-b joined"));

  await ask("pause redis");
  const showsOutage = async () => (await live.innerText()) === "not live" && /Not live for \d+ s, .*may be stale: .*(redis|no response yet)/i.test(await banner.innerText());
  await until("the group page shows the outage", showsOutage);
  assert.equal(await page.locator("body.stale .cells .cell").count(), 4);
  await page.getByRole("link", { name: "Groups" }).click();
  await until("the overview shows the outage", async () => (await page.locator(".overview").count()) > 0 && (await showsOutage()));
  await ask("resume redis");
  await until("all groups are live again", async () => (await live.innerText()) === "live" && !(await banner.isVisible()));
  assert.equal(await page.locator("body.stale").count(), 0);
}
