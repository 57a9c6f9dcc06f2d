// A consumer that is fenced and goes on reading: the group is stable, and both pages say that it needs a person.

import assert from "node:assert/strict";
import { call, createStream, keepBeating, Member, settle } from "../lib/member.mjs";

export default async function ({ page, url, until }) {
  await createStream(url, "orders", 4, ["audit", "billing"]);
  const deaf = new Member(url, "deaf");
  await settle(url, [deaf]);
  const { epoch, owned } = deaf;
  await call(url, "DELETE", "streams/orders/groups/billing/members/deaf", { requestedBy: "test", reason: "test" });
  const zombie = keepBeating([{ beat: () => Object.assign(deaf, { epoch, owned }).beat() }], 200);
  const other = keepBeating([new Member(url, "worker-b")], 200);
  await page.goto(`${url}/console`);
  const first = page.locator(".groups tbody tr").first();
  await until("it comes first", async () => /billing[\s\S]*STABLE[\s\S]*needs a person/i.test(await first.innerText()));
  const lines = await page.evaluate(() => Object.assign(document.querySelector(".groups tbody .number"), { textContent: "12,345,678,901" }).getClientRects().length);
  assert.equal(lines, 1, "a number is not broken to make room for a sentence");
  await first.locator("a").click();
  const why = page.locator('.reasons li[data-reason="ZOMBIE"]');
  await until("it says who", async () => /"deaf".*granted to "worker-b": two may be reading.*end its process/.test(await why.innerText()));
  assert.match(await page.locator(".group-head").innerText(), /needs a person/i);
  assert.match(await page.locator(".members tr", { hasText: "deaf" }).innerText(), /still reports 0–3/);
  await zombie.stop();
  await until("it is over", async () => (await page.locator(".reasons .calm").count()) === 1);
  await other.stop();
}
