// A scale-in that is blocked by another group without consumers.

import { call, createStream, Member, settle } from "../lib/member.mjs";

export default async function ({ page, url, ask, until }) {
  await createStream(url, "orders", 2, ["billing", "forgotten"]);
  await settle(url, [new Member(url, "m")]);
  await ask("XADD orders:1");
  await call(url, "POST", "streams/orders/scale", { targetShardCount: 1, requestedBy: "test", reason: "less traffic" });
  await page.goto(`${url}/console#/group/orders/billing`);
  const waits = async (group) => (await page.locator(".migrations li").filter({ has: page.locator(".name", { hasText: group }) }).allInnerTexts()).join();
  await until("the other group is reported", async () => (await waits("forgotten")).includes("No consumers: start one, or delete the group forgotten and remove it from Redis"));
  await until("this group gets no hint", async () => (await waits("billing")).includes("1 undelivered") && !(await waits("billing")).includes("No consumers"));
  // The overview lists the blocking group first, out of alphabetical order.
  await page.goto(`${url}/console#/`);
  const first = async () => page.locator(".groups tbody tr").first().innerText();
  await until("it is the first of all", async () => /forgotten[\s\S]*No consumers, so the resize is blocked by 1 message/.test(await first()));
  await call(url, "POST", "streams/orders/groups/forgotten/pause", { requestedBy: "test" });
  await until("a pause replaces the advice", async () => /forgotten[\s\S]*is paused, so the resize/.test(await first()));
  await call(url, "POST", "streams/orders/groups/forgotten/resume", { requestedBy: "test" });
  await page.goto(`${url}/console#/group/orders/billing`);
  await new Member(url, "n", { group: "forgotten" }).beat();
  await until("the hint clears", async () => (await waits("forgotten")).includes("1 undelivered") && !(await waits("forgotten")).includes("No consumers"));
  // Deleting the group leaves its Redis consumer group, which still blocks the migration.
  await call(url, "DELETE", "streams/orders/groups/forgotten", { requestedBy: "test", reason: "test", force: true });
  await page.goto(`${url}/console#/`);
  await until("the blocker is still shown", async () => /billing[\s\S]*waiting for the unmanaged group forgotten/.test(await first()));
}
