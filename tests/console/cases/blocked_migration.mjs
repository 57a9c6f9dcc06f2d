// A scale-in that is blocked by another group without consumers.

import { call, createStream, Member, settle } from "../lib/member.mjs";

export default async function ({ page, url, ask, until }) {
  await createStream(url, "orders", 2, ["billing", "forgotten"]);
  await settle(url, [new Member(url, "m")]);
  await ask("XADD orders:1");
  await call(url, "POST", "streams/orders/scale", { targetShardCount: 1, requestedBy: "test", reason: "less traffic" });
  await page.goto(`${url}/console#/group/orders/billing/coordination`);
  const migration = () => page.locator(".migration.active").innerText();
  await until("the other group's problem is shown", async () => /forgotten: No consumer/.test(await migration()));
  // The overview lists the blocking group first, out of alphabetical order.
  await page.goto(`${url}/console#/`);
  const first = async () => page.locator(".groups tbody tr").first().innerText();
  await until("it is the first of all", async () => /forgotten[\s\S]*No consumer/.test(await first()));
  await page.locator(".groups .group-link").first().click();
  await until("its page has the details", async () => /1 unprocessed message.*Start a consumer, because the resize waits/s.test(await page.locator(".problems").innerText()));
  await page.goto(`${url}/console#/group/orders/billing/coordination`);
  await new Member(url, "n", { group: "forgotten" }).beat();
  await until("the problem clears", async () => /with a backlog: billing, forgotten/.test(await migration()) && !/No consumer/.test(await migration()));
}
