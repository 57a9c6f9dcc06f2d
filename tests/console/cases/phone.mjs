// No page scrolls horizontally at a width of 390 pixels.

import assert from "node:assert/strict";
import { openTab } from "../lib/browser.mjs";
import { createStream, Member, settle } from "../lib/member.mjs";

const TABS = [
  ["Overview", ".chart-times span"],
  ["Messages", "#messages-key"],
  ["Dead letters", ".dead-letters strong"],
  ["Coordination", ".timeline > li"],
  ["Shards", '.cells .cell[data-state="DRAINING"]'],
];

export const options = { width: 390, height: 844 };

export default async function ({ page, url, until }) {
  await createStream(url, "orders", 24);
  const [a, b] = [new Member(url, "worker-with-a-rather-long-name-0123456789abcdef.eu-central-1.internal"), new Member(url, "worker-b")];
  await settle(url, [a]);
  a.inFlight = 12_345;
  await b.beat();
  await a.beat();
  await a.beat();
  const fits = async (description) => {
    const found = await page.evaluate(() => ({ width: document.documentElement.scrollWidth, available: document.documentElement.clientWidth, out: [...document.querySelectorAll("main *, .top *, dialog *")].filter((item) => item.getBoundingClientRect().right > innerWidth + 1 && !item.closest(".scroll, svg, .sr-only, thead, .skip")).slice(0, 3).map((item) => item.outerHTML.slice(0, 200)) }));
    assert.ok(found.width <= found.available, `${description} is ${found.width} wide in ${found.available}: ${found.out.join("\n")}`);
    assert.deepEqual(found.out, [], description);
  };
  for (const scheme of ["light", "dark"]) {
    await page.emulateMedia({ colorScheme: scheme });
    await page.goto(`${url}/console`);
    await page.locator(".groups").waitFor();
    await fits(`overview, ${scheme}`);
    await page.goto(`${url}/console#/group/orders/billing`);
    for (const [tab, content] of TABS) {
      await openTab(page, tab);
      await page.locator(content).first().waitFor();
      await fits(`${tab}, ${scheme}`);
    }
    await page.locator('.cells .cell[data-state="DRAINING"]').first().click();
    await fits(`a shard, ${scheme}`);
    await page.getByRole("button", { name: "Resize stream" }).click();
    const dialog = page.locator("dialog");
    await dialog.getByLabel("New shard count").fill("30");
    await dialog.getByLabel("Requested by").fill("ops");
    await dialog.getByLabel("Reason").fill("r");
    await dialog.getByRole("button", { name: "Show plan" }).click();
    await until("a plan", async () => (await dialog.locator(".plan").innerText()).includes("24 → 30"));
    await fits(`dialog, ${scheme}`);
    await page.keyboard.press("Escape");
    await page.goto(`${url}/console#/audit`);
    await page.locator(".audit").waitFor();
    await fits(`audit, ${scheme}`);
  }
}
