// A Redis node that is filling up, is full or may evict shows on the front page with its largest stream,
// and on the group's page.

import assert from "node:assert/strict";
import { createStream } from "../lib/member.mjs";

export default async function ({ page, url, ask, until }) {
  await createStream(url, "orders", 1);
  await ask("fill");
  await page.goto(`${url}/console`);
  const panel = page.locator(".memory");
  await until("the stream is listed", async () => /Stream "orders" has 20000 messages.*group "billing" has/.test(await panel.innerText()));
  assert.match(await panel.innerText(), /uses 9\d% of maxmemory/);
  assert.match(await page.locator(".verdict").innerText(), /Redis is filling up/);
  assert.match(await page.getByLabel("This instance").innerText(), /neither an append-only file nor a replica/);
  await page.goto(`${url}/console#/group/orders/billing`);
  await page.locator('[data-problem="REDIS_MEMORY"]').waitFor();
  await ask("CONFIG SET maxmemory 10mb");
  await until("the error is first", async () => /^Publishing fails/.test(await page.locator('.problems li:first-child[data-severity="ERROR"]').innerText()));
  await ask("CONFIG SET maxmemory 1gb");
  await page.goto(`${url}/console#/`);
  await until("the warning ends", async () => /Total lag/.test(await page.locator(".verdict").innerText()) && (await panel.innerText()) === "");
  await until("the shard no longer counts as full", async () => !/degraded/.test(await page.locator(".verdict").innerText()));
  await ask("CONFIG SET maxmemory-policy allkeys-lru");
  await until("the policy is named", async () => /may evict messages.*allkeys-lru/s.test(await panel.innerText()));
  assert.equal(await page.locator(".verdict").getAttribute("data-kind"), "busy");
}
