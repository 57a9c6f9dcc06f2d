// The settings, pause, resume and seek dialogs.

import assert from "node:assert/strict";
import { openTab } from "../lib/browser.mjs";
import { call, createStream, startHeartbeats, Member, settle } from "../lib/member.mjs";

export default async function ({ page, url, until, ask }) {
  await createStream(url, "orders", 2);
  const members = [new Member(url, "worker-a")];
  await settle(url, members);
  const heartbeats = startHeartbeats(members);
  await ask("XADD orders:0");
  await page.goto(`${url}/console#/group/orders/billing`);
  const dialog = page.locator("dialog");
  const fill = async (name, fields) => {
    await page.getByRole("button", { name, exact: true }).click();
    for (const [label, text] of Object.entries({ ...fields, "Requested by": "ops", Reason: "test" })) await dialog.getByLabel(label).fill(text);
  };
  const confirm = async (name) => {
    await dialog.getByRole("button", { name }).click();
    await dialog.waitFor({ state: "detached" });
  };
  const shows = (selector, pattern) => until(`${selector} shows ${pattern}`, async () => pattern.test(await page.locator(selector).innerText()));
  const showPlan = async (pattern) => {
    await dialog.getByRole("button", { name: "Show plan" }).click();
    await shows("dialog .plan", pattern);
  };
  const paused = (number) => until(`${number} shards are paused`, async () => (await page.locator('.cells .cell[data-state="PAUSED"]').count()) === number);

  await fill("Settings", { "Lease in seconds": "45" });
  await confirm("Configure");
  await openTab(page, "Coordination");
  await shows(".coordination", /Lease\s+45 s/i);

  await fill("Pause", { Shards: "1", "Duration in minutes": "10m" });
  await showPlan(/^Pauses shard 1 until /);
  // Someone else pauses the shard while the plan is shown.
  await call(url, "POST", "streams/orders/groups/billing/pause", { shards: [1], requestedBy: "dba", reason: "migration" });
  await dialog.getByRole("button", { name: "Pause" }).click();
  await shows("dialog .plan", /^Refused: [^]*replaces the pause of shard 1 until resumed, requested by dba: migration/);
  await confirm("Pause");
  await openTab(page, "Shards");
  await paused(1);
  await shows(".group-head", /^paused/i);
  await openTab(page, "Overview");
  await shows(".problems", /ends in[^]*shard 1 is paused until 2/i);
  await fill("Resume", {});
  await showPlan(/^It ends the pause of shard 1 until .*, requested by ops: test/);
  await confirm("Resume");
  await openTab(page, "Shards");
  await paused(0);

  await fill("Seek", { Position: "latest" });
  assert.equal(await dialog.locator("button.danger").isVisible(), false, "the effect must be previewed first");
  await showPlan(/Skips 1 message and replays 0/);
  await confirm("Seek");
  await openTab(page, "Coordination");
  await shows(".timeline", /the seek ended/);
  await heartbeats.stop();
}
