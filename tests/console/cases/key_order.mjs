// A waiting group and the override.

import { openTab } from "../lib/browser.mjs";
import { call, createStream, startHeartbeats, Member, settle } from "../lib/member.mjs";

export default async function ({ page, url, until, ask }) {
  await createStream(url, "orders", 2);
  const members = [new Member(url, "worker-a")];
  await settle(url, members);
  const heartbeats = startHeartbeats(members);
  await ask("XADD orders:1");
  await call(url, "POST", "streams/orders/scale", { targetShardCount: 3, requestedBy: "test", reason: "test" });
  const dialog = page.locator("dialog");
  const shows = (selector, pattern) => until(`${selector} shows ${pattern}`, async () => pattern.test(await page.locator(selector).innerText()));
  const change = async (name, plan, action) => {
    await page.getByRole("button", { name, exact: true }).click();
    await dialog.getByLabel("Requested by").fill("ops");
    await dialog.getByLabel("Reason").fill("test");
    await dialog.getByRole("button", { name: "Show plan" }).click();
    await shows("dialog .plan", plan);
    await dialog.getByRole("button", { name: action }).click();
    await dialog.waitFor({ state: "detached" });
  };

  await page.goto(`${url}/console#/group/orders/billing`);
  await shows(".order-wait", /wait for 1 shard[^]*1\s+A\s+worker-a\s+1\b/);
  await openTab(page, "Coordination");
  await shows(".migration-head", /finishing/i);
  await openTab(page, "Overview");
  await change("Give up key order", /overtake those left in shard 1/, "Give up key order");
  await shows(".order-wait", /^$/);
  await openTab(page, "Coordination");
  await shows(".timeline", /an operator gave up key order/);
  await shows(".migration-head", /completed/i);

  await heartbeats.stop();
}
