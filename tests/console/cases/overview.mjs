// The overview loads without waiting for a poll, and errors clear after recovery.

import assert from "node:assert/strict";
import { createStream, Member, settle } from "../lib/member.mjs";

export default async function ({ page, url, until }) {
  await createStream(url, "orders", 4, ["billing", "fraud-check"]);
  await settle(url, [new Member(url, "worker-a")]);
  // Freeze timers to show that the first render does not depend on them.
  await page.clock.install();
  await page.clock.pauseAt(Date.now() + 60_000);
  await page.goto(`${url}/console`);
  await page.locator(".groups").waitFor();
  for (const column of ["Status", "Lag"]) {
    const cells = page.locator(`.groups td[data-label="${column}"]`);
    await until(`${column} is there`, async () => (await cells.count()) === 2 && (await cells.allInnerTexts()).every((text) => text.trim() && !text.includes("…")));
  }
  await page.clock.resume();

  const error = page.locator("main .error");
  const skipToNextPoll = () => page.clock.fastForward(5_000);
  for (const [where, pattern] of [["", /monitoring\/(groups|health)$/], ["#/audit", /monitoring\/audit/]]) {
    await page.goto(`${url}/console${where}`);
    await page.locator("main table").waitFor();
    const before = await page.locator("main tbody tr").count();
    await page.route(pattern, (route) => route.abort());
    await skipToNextPoll();
    await until("the error is shown", async () => (await error.allInnerTexts()).join() === "the coordinator is unreachable");
    await page.unroute(pattern);
    await skipToNextPoll();
    await until("the error clears", async () => (await error.count()) === 0);
    assert.equal(await page.locator("main tbody tr").count(), before);
  }
}
