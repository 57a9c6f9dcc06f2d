// Charts and lease countdowns of a stable group.

import assert from "node:assert/strict";
import { createStream, Member, settle } from "../lib/member.mjs";

export default async function ({ page, url, until }) {
  await createStream(url, "orders", 2);
  const members = [new Member(url, "worker-a"), new Member(url, "worker-b")];
  await settle(url, members);
  await page.goto(`${url}/console#/group/orders/billing`);
  const captions = page.locator(".chart-scale");
  await until("the lag is known", async () => /^always 0 in the last \d+ s$/.test(await captions.first().innerText()));
  assert.match(await captions.last().innerText(), /^always 0 in the last \d+ s$/);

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
