// Charts and lease countdowns of a stable group.

import assert from "node:assert/strict";
import { openTab } from "../lib/browser.mjs";
import { call, createStream, Member, settle } from "../lib/member.mjs";

export default async function ({ page, url, until }) {
  await createStream(url, "orders", 2);
  const members = [new Member(url, "worker-a"), new Member(url, "worker-b")];
  await settle(url, members);
  const history = "monitoring/streams/orders/groups/billing/lag/history";
  await until("there is a sample", async () => (await call(url, "GET", history)).points.length);
  await page.goto(`${url}/console#/group/orders/billing`);
  const captions = page.locator(".chart-scale");
  await captions.first().waitFor();
  assert.match(await captions.first().innerText(), /^always 0 in the last \d+ (s|min)$/);
  assert.match(await captions.last().innerText(), /^always 0 in the last \d+ (s|min)$/);

  // An instance with a full history answers once, and then this one, which has just started.
  const point = (ageMs, lag) => ({ ageMs, lag, pending: 0, publishRate: 0, ackRate: 0 });
  const full = { windowMs: 900_000, points: [point(900_000, 0), point(600_000, 70), point(0, 0)] };
  await page.route(`**/${history}`, (route) => route.fulfill({ json: full }), { times: 1 });
  await until("the charts are full", async () => (await captions.first().innerText()) === "up to 70 in the last 15 min");
  for (let poll = 0; poll < 2; poll += 1) await page.waitForResponse(`**/${history}`);
  assert.equal(await captions.first().innerText(), "up to 70 in the last 15 min");

  await openTab(page, "Shards");
  // The summary's countdown matches the earliest lease in the table.
  const seconds = () => page.evaluate(() => {
    // A lease that has just been renewed reads "1 min".
    const amount = (element, pattern) => Number(pattern.exec(element.textContent)?.[1] ?? 0);
    const left = (element) => 60 * amount(element, /(\d+) min/) + amount(element, /(\d+) s/);
    const bars = [...document.querySelectorAll(".members .lease time")].map(left);
    return { first: left(document.querySelector(".members-panel .tools")), bars: Math.min(...bars) };
  });
  const initial = await seconds();
  assert.equal(initial.first, initial.bars);
  await until("the countdown advances", async () => {
    const now = await seconds();
    assert.equal(now.first, now.bars);
    return now.first <= initial.first - 3;
  });
}
