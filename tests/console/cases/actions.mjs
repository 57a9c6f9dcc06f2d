// The scale, rollback, evict and delete dialogs.

import assert from "node:assert/strict";
import { openTab } from "../lib/browser.mjs";
import { call, createStream, startHeartbeats, Member, settle } from "../lib/member.mjs";

export default async function ({ page, url, until }) {
  await createStream(url, "orders", 4);
  const members = [new Member(url, "worker-a"), new Member(url, "worker-b")];
  await settle(url, members);
  const heartbeats = startHeartbeats(members);
  await page.goto(`${url}/console#/group/orders/billing/shards`);
  const dialog = page.locator("dialog");
  const press = (name) => dialog.getByRole("button", { name }).click();

  await page.getByRole("button", { name: "Resize stream" }).click();
  await dialog.getByLabel("New shard count").fill("6");
  await dialog.getByRole("button", { name: "Show plan" }).click();
  await until("the requester is required", async () => (await dialog.locator(".error").innerText()).includes("Requested by"));
  await dialog.getByLabel("Requested by").fill("ops");
  await dialog.getByLabel("Reason").fill("more load");
  assert.equal(await dialog.getByRole("button", { name: "Resize" }).isVisible(), false, "the plan must be previewed first");
  await dialog.getByLabel("Reason").press("Enter");
  const plan = dialog.locator(".plan");
  await until("the plan is shown", async () => {
    const text = (await plan.innerText()).replace(/\s+/g, " ");
    return text.includes("4 → 6") && text.includes("4, 5") && text.includes("billing") && text.includes("A worker-a 3");
  });
  const count = async () => (await call(url, "GET", "streams/orders/groups/billing")).shardCount;
  assert.equal(await count(), 4, "a plan changes nothing");
  // Changing the input invalidates the plan.
  await dialog.getByLabel("New shard count").fill("8");
  assert.equal(await dialog.getByRole("button", { name: "Resize" }).isVisible(), false);
  await dialog.getByLabel("New shard count").fill("6");
  await press("Show plan");
  await press("Resize");
  await dialog.waitFor({ state: "detached" });
  await until("six are shown", async () => (await page.locator(".cells .cell").count()) === 6);
  assert.equal(await count(), 6);

  await openTab(page, "Coordination");
  await page.getByRole("button", { name: "Roll back" }).click();
  assert.equal(await dialog.getByLabel("Requested by").inputValue(), "ops", "the name is remembered");
  await dialog.getByLabel("Reason").fill("no longer needed");
  await dialog.getByLabel("Reason").press("Enter");
  await plan.getByText(/Producers go back to 4 shards.*the added shards are drained/).waitFor();
  assert.equal(await count(), 6, "Enter only shows the plan");
  await press("Roll back");
  await dialog.waitFor({ state: "detached" });
  await until("the rollback is shown", async () => (await page.locator(".migrations").innerText()).includes("no longer needed"));
  await until("the old count is in force", async () => (await count()) === 4);
  await heartbeats.stop();

  // Use another stream, because a running resize prevents deletion.
  const other = { stream: "clicks", group: "warehouse" };
  await createStream(url, other.stream, 4, [other.group]);
  const workers = [new Member(url, "worker-a", other), new Member(url, "worker-b", other)];
  await settle(url, workers, other);
  await page.goto(`${url}/console#/group/clicks/warehouse/shards`);

  await page.getByRole("button", { name: "Evict worker-b" }).click();
  await page.goBack();
  await page.locator("h1", { hasText: "billing" }).waitFor();
  assert.equal(await dialog.count(), 0, "a dialog does not outlive its page");
  await page.goForward();
  await page.getByRole("button", { name: "Evict worker-b" }).click();
  assert.equal(await dialog.getByRole("heading").innerText(), "Evict a member of warehouse of clicks");
  await dialog.getByLabel("Reason").press("Enter");
  await until("the effect is described", async () => (await dialog.innerText()).includes("under a shard hold until its lease expires"));
  await press("Evict");
  await dialog.waitFor({ state: "detached" });
  await openTab(page, "Coordination");
  await until("the eviction is in the history", async () => (await page.locator(".timeline").innerText()).includes("evicted by an operator"));
  await openTab(page, "Shards");
  await page.getByRole("button", { name: "Evict worker-a" }).click();
  await press("Show plan");
  await until("the dialog warns about the last member", async () => (await dialog.innerText()).includes("then unowned until a consumer joins"));
  await press("Cancel");

  // Only worker-a, because the evicted member would rejoin.
  const again = startHeartbeats(workers.slice(0, 1));
  await page.getByRole("button", { name: "Delete group" }).click();
  await dialog.getByLabel("Type the group name").fill("warehouse");
  await dialog.getByLabel("Reason").fill("is not used");
  await press("Show plan");
  await until("the error is shown", async () => (await dialog.locator(".dialog-message").innerText()).includes("GROUP_HAS_ACTIVE_MEMBERS"));
  assert.match(await dialog.locator(".error").innerText(), /has 1 live member; stop its consumers first/);
  await again.stop();
  await dialog.getByLabel("Force deletion").check();
  await press("Show plan");
  await press("Delete group");
  await page.waitForURL(/#\/$/);
  await until("the group is no longer listed", async () => (await page.locator(".groups").innerText()).includes("billing") && !(await page.locator(".groups").innerText()).includes("warehouse"));

  await page.goBack();
  await until("the group page shows an error", async () => (await page.locator(".group-page .error").innerText()).includes("GROUP_NOT_FOUND"));
  assert.equal(await page.locator(".group-page button:visible").count(), 0, "a deleted group has no actions");
}
