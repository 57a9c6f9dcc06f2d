// Many messages that fail alike: the bulk skip, the selection of dead letters, and a key's search.

import assert from "node:assert/strict";
import { call, createStream, Member, settle } from "../lib/member.mjs";

const LONG_ERROR = "the-tax-service-rejected-the-invoice/".repeat(12);
const FAILURES = [["14911", LONG_ERROR], ["12583", LONG_ERROR], ["17850", "no-stock"]];

export default async function ({ page, url, ask, until }) {
  await createStream(url, "orders", 1);
  const member = new Member(url, "worker");
  await settle(url, [member]);
  const keys = FAILURES.map(([key, lastError], at) => ({ id: `${at + 1}-0`, state: "FAILING", key, attempts: 3, lastError, queueLength: 1 }));
  for (const { id, key } of keys) await ask(`XADD orders:0 ${id} rsc-key ${key} total 5`);
  await ask("XREADGROUP GROUP billing worker STREAMS orders:0 >");
  await ask(`HSET orders:{orders:0}:billing:mailbox report ${JSON.stringify({ memberId: member.id, instanceId: member.instance, keyList: "COMPLETE", keys })}`);
  await ask("XADD orders:billing:dlq 1-0 rsc-stream orders:0 rsc-id 0-1 rsc-deliveries 5 rsc-group billing rsc-error timeout rsc-key 99");
  const dialog = page.locator("dialog");
  const click = (name) => page.getByRole("button", { name, exact: true }).click();
  const shows = (selector, pattern) => until(`${selector} shows ${pattern}`, async () => pattern.test(await page.locator(selector).innerText()));
  const confirm = async (plan, action) => {
    await dialog.getByLabel("Requested by").fill("tester");
    await dialog.getByLabel("Reason").fill("test");
    await click("Show plan");
    await shows("dialog .plan", plan);
    await dialog.getByRole("button", { name: action, exact: true }).click();
    await dialog.waitFor({ state: "detached" });
  };

  await page.goto(`${url}/console#/group/orders/billing`);
  const key = page.getByRole("link", { name: "14911" });
  const { height } = await until("the key is listed", () => key.boundingBox());
  assert.ok(height < 30, `a long error wraps the key to ${height} pixels`);

  // The first step of the search is held back, so that it can be stopped.
  await page.route("**/messages?key=*", () => {}, { times: 1 });
  await Promise.all([page.waitForRequest("**/messages?key=*"), key.click()]);
  await page.getByRole("progressbar").waitFor();
  await click("Stop");
  await click("Continue");
  await shows(".key-messages tbody", /pending failing, 3 attempts\s+the-tax-service/);
  await page.goBack();

  await click("Skip by error or key");
  await dialog.getByLabel("Error contains").fill("tax-service");
  // The member carries out the requests while the dialog waits.
  const skipAsOwner = async () => {
    const skipped = async () => (await call(url, "GET", "monitoring/streams/orders/groups/billing/pending")).keys.filter((row) => row.isSkipped);
    await until("the skips are requested", async () => (await skipped()).length === 2);
    for (const { id, key } of keys.slice(0, 2)) {
      await ask(`XADD orders:billing:dlq * rsc-stream orders:0 rsc-id ${id} rsc-deliveries 3 rsc-group billing rsc-error ${LONG_ERROR} rsc-key ${key} total 5`);
      await ask(`XACK orders:0 billing ${id}`);
    }
  };
  await Promise.all([confirm(/^2 messages would be dead-lettered[^]*Keys\s+14911\s+12583$/, "Skip messages"), skipAsOwner()]);
  await page.locator(".outcome").getByRole("link").click();
  await shows(".dead-letters .error-counts tbody", /^2\s+the-tax-service\S+\s+1\s+timeout$/);
  await page.locator(".error-counts").getByRole("link", { name: "timeout" }).click();
  await page.waitForURL(/exactError=timeout$/);
  await page.reload();
  await click("Purge selected");
  await confirm(/^1 dead letter would be purged/, "Purge");
  await page.getByRole("link", { name: "Show all" }).click();
  await shows(".dead-letters .panel-head", /^2 dead letters/);
  await page.locator(".dead-letter-list summary").first().click();
  await shows(".dead-letter-list .fields", /total\s+5/);
}
