// A consumer that refuses to drain: who, which shard, how much is in flight, how long until it is fenced, and what comes then.

import assert from "node:assert/strict";
import { call, createStream, keepBeating, Member, settle } from "../lib/member.mjs";

export default async function ({ page, url, until }) {
  await createStream(url, "orders", 4);
  const [a, b] = [new Member(url, "stubborn"), new Member(url, "worker-b")];
  await settle(url, [a]);
  await page.goto(`${url}/console#/group/orders/billing`);
  await page.locator(".cells .cell").first().waitFor();
  // What the page reads first may be older than the rest: it never says STABLE beside who has to give what back.
  const summary = await call(url, "GET", "monitoring/streams/orders/groups/billing");
  await page.route(/monitoring\/streams\/orders\/groups\/billing$/, (route) => route.fulfill({ json: summary }));
  a.inFlight = 3;
  a.staysAway = true;
  const beating = keepBeating([b, a], 200);
  const why = page.locator('.reasons li[data-reason="DRAINING"]');
  const told = async () => (await why.innerText()).replace(/\s+/g, " ");
  await until("it is named with all there is to know", async () => {
    const text = await told();
    return text.includes("stubborn") && /shards \d/.test(text) && text.includes("in flight 6") && /for \d+ s/.test(text) && /fenced in \d+ s/.test(text);
  });
  assert.match(await page.locator(".group-head").innerText(), /RECONCILING/);
  // It is fenced after 20 s, and on hold for as long as its lease lasts then, 8 s.
  const [, fenced, free] = /fenced in (\d+) s free in at most (\d+) s/.exec(await told());
  assert.ok(Math.abs(free - fenced - 8) <= 1, `${fenced} ${free}`);
  assert.match(await told(), /others may read when its lease has run out/);
  // There is nothing to do about it yet.
  assert.doesNotMatch(await told(), /evict/i);
  const left = async () => Number(/fenced in (\d+) s/.exec(await told())?.[1] ?? NaN);
  const before = await left();
  assert.ok(before <= 21, `${before} s`);
  await until("it is counted down", async () => (await left()) < before);
  const draining = await page.locator('.cells .cell[data-state="DRAINING"]').evaluateAll((all) => all.map((cell) => cell.dataset.shard));
  assert.equal(draining.length, 2);
  assert.match(await told(), new RegExp(`shards ${draining[0]}`));
  assert.match(await page.locator(".members tr", { hasText: "stubborn" }).innerText(), /2 shards[\s\S]*in flight[\s\S]*fenced in/);

  await until("little of its time is left", async () => /To have that sooner, end its process.*Evicting it helps only/.test(await told()));
  assert.ok((await left()) <= 8);

  // Nothing helps: it is fenced, and what it may still be reading is on hold.
  const hold = page.locator('.reasons li[data-reason="HOLD"]');
  await until("it is on hold", async () => (await page.locator('.cells .cell[data-state="HELD"]').count()) >= 2);
  await until("it says for whom, and how long", async () => /stubborn[\s\S]*at most\s+\d+ s/.test(await hold.innerText()));
  await until("the other one reads everything", async () => (await page.locator(".cells .cell").evaluateAll((all) => all.every((cell) => cell.dataset.state === "OWNED" && cell.querySelector(".tag").textContent === "B"))));
  const history = (await page.locator(".timeline").innerText()).replace(/\s+/g, " ");
  assert.match(history, /stubborn is gone: it did not give shards back in time/);
  await beating.stop();

  // Who has to give back, and stops sending heartbeats, is gone before it would be fenced.
  b.inFlight = 3;
  const c = new Member(url, "worker-c");
  await until("B is told to give back", async () => {
    await c.beat();
    await b.beat();
    return b.draining.size > 0;
  });
  const others = keepBeating([c], 200);
  await until("it says that there are no heartbeats", async () => /worker-b[\s\S]*no heartbeat for \d+ s free in at most \d+ s/.test(await told()));
  assert.doesNotMatch(await told(), /fenced in|SIGKILL/);
  assert.match(await page.locator(".members tr", { hasText: "worker-b" }).innerText(), /no heartbeats: gone in/);
  await others.stop();
}
