// The page of a key: the links to it, its status, a redrive and the requests to its owner.

import assert from "node:assert/strict";
import { createStream, Member, settle } from "../lib/member.mjs";

const MAILBOX = "orders:{orders:0}:billing:mailbox";
const BINARY = { base64: "+/8=" };

export default async function ({ page, url, ask, until }) {
  await createStream(url, "orders", 1);
  const member = new Member(url, "worker");
  await settle(url, [member]);
  await ask("EVAL redis.call('XADD',KEYS[1],'1-0','rsc-key','\\251\\255','total',5) 1 orders:0");
  await ask(`XADD orders:0 2-0 rsc-key ${"k".repeat(300)}`);
  await ask("XREADGROUP GROUP billing worker STREAMS orders:0 >");
  await ask("EVAL redis.call('XADD',KEYS[1],'*','rsc-error','gone','rsc-field-key','\\251\\255','n',1) 1 orders:billing:dlq");
  const row = { id: "1-0", state: "FAILING", key: BINARY, attempts: 3 };
  const keys = [row, { ...row, id: "2-0", key: "k".repeat(256) }].map((item) => ({ ...item, queueLength: 1 }));
  const report = { memberId: member.id, instanceId: member.instance, keyList: "COMPLETE", keys };
  await ask(`HSET ${MAILBOX} report ${JSON.stringify(report)}`);
  const dialog = page.locator("dialog");
  const shows = (selector, pattern) => until(`${selector} shows ${pattern}`, async () => pattern.test(await page.locator(selector).innerText()));
  const confirm = async (opener, plan, action = opener) => {
    await page.getByRole("button", { name: opener, exact: true }).last().click();
    await dialog.getByLabel("Requested by").fill("tester");
    await dialog.getByLabel("Reason").fill("test");
    await dialog.getByRole("button", { name: "Show plan" }).click();
    await shows("dialog .plan", plan);
    await dialog.getByRole("button", { name: action, exact: true }).click();
    await dialog.waitFor({ state: "detached" });
  };

  await page.goto(`${url}/console#/group/orders/billing`);
  await shows(".pending-keys", /k{256}/);
  const links = page.locator(".pending-keys a.key");
  assert.deepEqual(await links.allInnerTexts(), ["base64 +/8="], "a shortened key has no link");
  const retry = page.getByRole("button", { name: "Retry", exact: true }).last();
  const refuse = (route) => route.fulfill({ status: 503, json: { message: "Redis is away" } });
  await page.route("**/retry", refuse, { times: 1 });
  await retry.click();
  await shows(".outcome .error", /Redis is away/);
  await retry.click();
  await shows(".outcome", /^1 message will be retried/);
  await links.click();
  await shows(".key-status", /State\s+ok/i);
  const firstMessage = /messages\?id=1-0$/;
  await page.route(firstMessage, refuse);
  await ask(`list ${JSON.stringify({ ...row, waiting: 1, error: "<i>refused</i>" })}`);
  await shows(".key-status", /failing[^]*Waiting\s+1[^]*<i>refused<\/i>/i);
  await shows(".first-message .error", /Redis is away/);
  await page.unroute(firstMessage);
  await shows(".first-message", /1-0[^]*total\s+5/);
  await shows(".key-messages", /1-0[^]*total 5/);

  await retry.click();
  await shows(".outcome", /^1 message will be retried/);
  await confirm("Redrive selected", /^1 dead letter would be redriven/, "Redrive");
  await confirm("Discard backlog", /1 message would be discarded/);
  await shows(".outcome", /The number of messages is not known yet/);
  await shows(".key-status", /backlog is being skipped/);

  await page.getByRole("button", { name: "Skip backlog", exact: true }).click();
  await dialog.getByLabel("Requested by").fill("tester");
  await dialog.getByLabel("Cancel the key's running handler").check();
  const request = page.waitForRequest(/\/skip$/);
  await dialog.getByRole("button", { name: "Show plan" }).click();
  assert.equal((await request).postDataJSON().cancel, true);
  await shows("dialog .plan", /would be dead-lettered/);
  await page.keyboard.press("Escape");

  // The owner repairs another key.
  await ask("XADD orders:0 9999999999999-0 rsc-key c");
  await ask("XREADGROUP GROUP billing worker STREAMS orders:0 >");
  const failing = { id: "9999999999999-0", state: "FAILING", key: "c", attempts: 3, waiting: 1, error: "down" };
  await ask(`list ${JSON.stringify(failing)}`);
  await page.goto(`${url}/console#/group/orders/billing/key?key=c`);
  await shows(".key-messages", /pending\s+failing, \d attempt/i);
  await ask(`XACK orders:0 billing ${failing.id}`);
  await shows(".key-status", /State\s+ok/i);
  await shows(".key-messages", /acknowledged\s+handled, discarded, purged/i);
  assert.equal(await page.locator(".key-messages .badge.good").count(), 0);

  // The handler of a third key hangs.
  await ask("XADD orders:0 9999999999999-1 rsc-key d");
  await ask("XREADGROUP GROUP billing worker STREAMS orders:0 >");
  await ask(`list ${JSON.stringify({ id: "9999999999999-1", state: "OVERDUE", key: "d", attempts: 1, waiting: 1 })}`);
  await page.goto(`${url}/console#/group/orders/billing/key?key=d`);
  await page.getByRole("button", { name: "Skip message" }).click();
  await dialog.getByRole("button", { name: "Show plan" }).click();
  await shows("dialog .plan", /^Message 9999999999999-1 would be dead-lettered/);
  assert.equal(await dialog.getByRole("button", { name: "Skip message" }).getAttribute("class"), "main", "a skip is not red");
}
