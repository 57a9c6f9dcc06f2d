// The page follows a complete rebalance without reloading.

import assert from "node:assert/strict";
import { openTab } from "../lib/browser.mjs";
import { call, createStream, Member, settle } from "../lib/member.mjs";

export default async function ({ page, url, until }) {
  await createStream(url, "orders", 6);
  await page.goto(`${url}/console#/group/orders/billing`);
  let loads = 0;
  page.on("load", () => { loads += 1; });
  const cells = async () => page.locator(".cells .cell").evaluateAll((all) => all.map((cell) => ({
    state: cell.dataset.state, tag: cell.querySelector(".tag").textContent, note: cell.querySelector(".note").textContent, unconfirmed: "unconfirmed" in cell.dataset,
  })));
  const all = async (description, condition) => {
    await openTab(page, "Shards");
    await until(description, async () => {
      const found = await cells();
      return found.length === 6 && condition(found);
    });
    await openTab(page, "Overview");
  };
  await all("all shards are unowned", (found) => found.every((cell) => cell.state === "UNOWNED" && cell.note === "no consumer"));
  await until("the reason is shown", async () => (await page.locator(".problems").innerText()).includes("Start a consumer"));

  const [a, b] = [new Member(url, "worker-a"), new Member(url, "worker-b")];
  await a.beat();
  await all("it is granted", (found) => found.every((cell) => cell.state === "OWNED" && cell.tag === "A" && cell.unconfirmed));
  await settle(url, [a]);
  await all("A reads everything", (found) => found.every((cell) => cell.state === "OWNED" && cell.tag === "A" && !cell.unconfirmed));
  await until("it is stable", async () => (await page.locator(".problems").innerText()).startsWith("Stable"));

  // A second member joins, so half of the shards are drained and moved.
  a.inFlight = 7;
  await b.beat();
  await a.beat();
  await a.beat();
  assert.equal(a.draining.size, 3);
  await all("three drain", (found) => found.filter((cell) => cell.state === "DRAINING" && cell.tag === "A→B" && cell.note === "7 in flight").length === 3 && found.filter((cell) => cell.state === "OWNED" && cell.tag === "A").length === 3);
  const reason = page.locator('.problems li[data-problem="REBALANCING"]', { hasText: "has not released" });
  await until("the member and in-flight count are shown", async () => /worker-a/.test(await reason.innerText()) && /21 messages in flight/.test(await reason.innerText()));
  assert.match(await reason.innerText(), /fenced in/);
  await until("the header shows the rebalance", async () => (await page.locator(".group-head").innerText()).includes("releasing shards"));

  a.finish();
  await a.beat();
  await all("three wait for the next heartbeat", (found) => found.filter((cell) => cell.state === "PENDING" && cell.tag === "B" && cell.note === "rebalancing").length === 3);
  await b.beat();
  await all("three are granted", (found) => found.filter((cell) => cell.state === "OWNED" && cell.tag === "B" && cell.unconfirmed).length === 3);
  await settle(url, [a, b]);
  await all("all grants are confirmed", (found) => found.every((cell) => cell.state === "OWNED" && !cell.unconfirmed) && found.filter((cell) => cell.tag === "B").length === 3);
  await until("it is stable again", async () => (await page.locator(".problems").innerText()).startsWith("Stable"));
  await openTab(page, "Coordination");
  await until("the history lists each step", async () => {
    const history = await page.locator(".timeline").innerText();
    return ["worker-b joined", "released", "was granted", "new target"].every((text) => history.replace(/\s+/g, " ").includes(text));
  });
  const newest = page.locator(".timeline > li").first();
  await until("the history shows completion", async () => /STABLE[\s\S]*rebalance completed/.test(await newest.innerText()));
  const { metadataVersion } = await call(url, "GET", "streams/orders/groups/billing");
  await until("the newest is on top", async () => (await page.locator(".timeline > li").first().locator("small").first().innerText()) === `v${metadataVersion}`);
  await until("it is live", async () => (await page.locator("#live").innerText()) === "live");
  assert.equal(loads, 0, "the page is not loaded again");
}
