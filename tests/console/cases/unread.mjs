// A shard count that cannot go down because of another group that nobody reads: the page of the group that is read says so.

import { call, createStream, Member, settle } from "../lib/member.mjs";

export default async function ({ page, url, ask, until }) {
  await createStream(url, "orders", 2, ["billing", "forgotten"]);
  await settle(url, [new Member(url, "m")]);
  await ask("a record in orders:1");
  await call(url, "POST", "streams/orders/scale", { targetShardCount: 1, requestedBy: "test", reason: "less traffic" });
  await page.goto(`${url}/console#/group/orders/billing`);
  const waits = async (group) => (await page.locator(".migrations li").filter({ has: page.locator(".name", { hasText: group }) }).allInnerTexts()).join();
  await until("it says that nobody reads for the other group", async () => (await waits("forgotten")).includes("Nobody reads for it: start a consumer, or delete the group forgotten if nobody needs it, and then remove it: XGROUP DESTROY orders:1 forgotten"));
  await until("and not of its own", async () => (await waits("billing")).includes("1 undelivered") && !(await waits("billing")).includes("Nobody"));
  // On the page of all groups it comes first, and it is not the first by name.
  await page.goto(`${url}/console#/`);
  const first = async () => page.locator(".groups tbody tr").first().innerText();
  await until("it is the first of all", async () => /forgotten[\s\S]*Nobody reads for it, and the change of the shard count waits for 1 record/.test(await first()));
  await page.goto(`${url}/console#/group/orders/billing`);
  await new Member(url, "n", { group: "forgotten" }).beat();
  await until("somebody reads for it", async () => (await waits("forgotten")).includes("1 undelivered") && !(await waits("forgotten")).includes("Nobody"));
  // To delete it is not enough, and must not look as if it were.
  await call(url, "DELETE", "streams/orders/groups/forgotten", { requestedBy: "test", reason: "test", force: true });
  await page.goto(`${url}/console#/`);
  await until("it is still waited for", async () => /billing[\s\S]*waits for forgotten, which no coordinator knows/.test(await first()));
}
