// A consumer that never finishes draining is fenced, and its shards are put on hold.

import assert from "node:assert/strict";
import { call, createStream, startHeartbeats, Member, settle } from "../lib/member.mjs";

export default async function ({ page, url, until }) {
  await createStream(url, "orders", 4);
  const [a, b] = [new Member(url, "stubborn"), new Member(url, "worker-b")];
  await settle(url, [a]);
  await page.goto(`${url}/console#/group/orders/billing`);
  await page.locator(".problems").waitFor();
  // The deadlines leave no time for switching tabs, so this case also reads the hidden ones.

  // Serve a stale STABLE summary to check that the state follows the newer assignments.
  const summary = await call(url, "GET", "monitoring/streams/orders/groups/billing");
  await page.route(/monitoring\/streams\/orders\/groups\/billing$/, (route) => route.fulfill({ json: summary }));
  a.inFlight = 3;
  a.neverRejoins = true;
  const heartbeats = startHeartbeats([b, a], 200);
  const reason = page.locator('.problems li[data-problem="REBALANCING"]', { hasText: "has not released" });
  const reasonText = async () => (await reason.innerText()).replace(/\s+/g, " ");
  await until("the drain details are shown", async () => {
    const text = await reasonText();
    return text.includes("stubborn") && /shards \d/.test(text) && text.includes("6 messages in flight") && /fenced in \d+s/.test(text);
  });
  assert.match(await page.locator(".coordination").innerText(), /RECONCILING/);
  // Fencing happens after 20 s, followed by a hold for the 8 s lease.
  const [, fenced, free] = /fenced in (\d+)s.*completes in (\d+)s/.exec(await reasonText());
  assert.ok(Math.abs(free - fenced - 8) <= 1, `${fenced} ${free}`);
  assert.match(await reasonText(), /the handoff completes in/);
  // The next step appears only near the deadline.
  assert.doesNotMatch(await reasonText(), /SIGKILL/);
  const left = async () => Number(/fenced in (\d+)s/.exec(await reasonText())?.[1] ?? NaN);
  const before = await left();
  assert.ok(before <= 21, `${before} s`);
  await until("the countdown advances", async () => (await left()) < before);
  const draining = await page.locator('.cells .cell[data-state="DRAINING"]').evaluateAll((all) => all.map((cell) => cell.dataset.shard));
  assert.equal(draining.length, 2);
  assert.match(await reasonText(), new RegExp(`shards ${draining[0]}`));
  assert.match(await page.locator(".members tr", { hasText: "stubborn" }).innerText(), /2 shards[\s\S]*in flight[\s\S]*fenced in/);

  await until("the next step is shown", async () => /To finish sooner, kill the consumer/.test(await reasonText()));
  assert.ok((await left()) <= 8);

  // The member is fenced.
  const hold = page.locator('.problems li[data-problem="REBALANCING"]', { hasText: "shard hold" });
  await until("it is on hold", async () => (await page.locator('.cells .cell[data-state="HELD"]').count()) >= 2);
  await until("the hold's member and deadline are shown", async () => /stubborn[\s\S]*at most\s+\d+ s/.test(await hold.innerText()));
  await until("the other one reads everything", async () => (await page.locator(".cells .cell").evaluateAll((all) => all.every((cell) => cell.dataset.state === "OWNED" && cell.querySelector(".tag").textContent === "B"))));
  const history = (await page.locator(".timeline").innerText()).replace(/\s+/g, " ");
  assert.match(history, /stubborn was removed: did not release shards in time/);
  await heartbeats.stop();

  // A draining member that stops sending heartbeats expires before it would be fenced.
  b.inFlight = 3;
  const c = new Member(url, "worker-c");
  await until("worker-b is draining", async () => {
    await c.beat();
    await b.beat();
    return b.draining.size > 0;
  });
  const others = startHeartbeats([c], 200);
  // The member expires within seconds, which a busy browser can miss, so the page gets a recording.
  const read = (view) => call(url, "GET", `monitoring/streams/orders/groups/billing/${view}`);
  const recording = await until("worker-b is silent", async () => {
    const [assignments, members] = await Promise.all([read("assignments"), read("members")]);
    return assignments.revokeProgress.some((row) => row.silentSince) && { assignments, members };
  });
  for (const [view, json] of Object.entries(recording)) await page.route(`**/billing/${view}`, (route) => route.fulfill({ json }));
  await until("the missing heartbeats are shown", async () => /last heartbeat of member "worker-b"/.test(await page.locator(".problems").innerText()));
  assert.doesNotMatch(await reasonText(), /fenced in|SIGKILL/);
  assert.match(await page.locator(".members tr", { hasText: "worker-b" }).innerText(), /no heartbeats: expires in/);
  await others.stop();
}
