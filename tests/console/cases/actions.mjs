// Scaling shows its plan first; rolling back, evicting and deleting say what they do, and refusals are shown as they are.

import assert from "node:assert/strict";
import { call, createStream, keepBeating, Member, settle } from "../lib/member.mjs";

export default async function ({ page, url, until }) {
  await createStream(url, "orders", 4);
  const members = [new Member(url, "worker-a"), new Member(url, "worker-b")];
  await settle(url, members);
  const beating = keepBeating(members);
  await page.goto(`${url}/console#/group/orders/billing`);
  const dialog = page.locator("dialog");
  const press = (name) => dialog.getByRole("button", { name }).click();

  await page.getByRole("button", { name: "Change the shard count" }).click();
  await dialog.getByLabel("New shard count").fill("6");
  await dialog.getByRole("button", { name: "Show the plan" }).click();
  await until("a reason is asked for", async () => (await dialog.locator(".refusal").innerText()).includes("Requested by"));
  await dialog.getByLabel("Requested by").fill("ops");
  await dialog.getByLabel("Reason").fill("more load");
  assert.equal(await dialog.locator("button.danger").isVisible(), false, "nothing can be changed before the plan");
  await dialog.getByLabel("Reason").press("Enter");
  const plan = dialog.locator(".plan");
  await until("the plan is shown", async () => {
    const text = (await plan.innerText()).replace(/\s+/g, " ");
    return text.includes("4 → 6") && text.includes("4, 5") && text.includes("billing") && text.includes("A worker-a 3");
  });
  const count = async () => (await call(url, "GET", "streams/orders/groups/billing")).shardCount;
  assert.equal(await count(), 4, "a plan changes nothing");
  // Another number needs another plan.
  await dialog.getByLabel("New shard count").fill("8");
  assert.equal(await dialog.locator("button.danger").isVisible(), false);
  await dialog.getByLabel("New shard count").fill("6");
  await press("Show the plan");
  await press("Change to 6 shards");
  await dialog.waitFor({ state: "detached" });
  await until("six are shown", async () => (await page.locator(".cells .cell").count()) === 6);
  assert.equal(await count(), 6);

  await page.getByRole("button", { name: "Roll back" }).click();
  assert.match(await dialog.innerText(), /Producers go back to 4 shards.*the shards that were added are drained/);
  assert.equal(await dialog.getByLabel("Requested by").inputValue(), "ops", "the name is remembered");
  await dialog.getByLabel("Reason").fill("thought better of it");
  await press("Roll back");
  await dialog.waitFor({ state: "detached" });
  await until("it is taken back", async () => (await page.locator(".migrations").innerText()).includes("thought better of it"));
  await until("the old count is in force", async () => (await count()) === 4);
  await beating.stop();

  // Another stream, as a migration has to end before its group can be deleted.
  const other = { stream: "clicks", group: "warehouse" };
  await createStream(url, other.stream, 4, [other.group]);
  const workers = [new Member(url, "worker-a", other), new Member(url, "worker-b", other)];
  await settle(url, workers, other);
  await page.goto(`${url}/console#/group/clicks/warehouse`);

  await page.getByRole("button", { name: "Evict worker-b" }).click();
  await page.goBack();
  await page.locator("h1", { hasText: "billing" }).waitFor();
  assert.equal(await dialog.count(), 0, "a dialog does not outlive its page");
  await page.goForward();
  await page.getByRole("button", { name: "Evict worker-b" }).click();
  assert.equal(await dialog.getByRole("heading").innerText(), "Evict a member of warehouse of clicks");
  await until("it says what happens", async () => (await dialog.innerText()).includes("on hold until its lease would have run out"));
  // Enter in the last field does what the button does, and asks for what is missing first.
  await dialog.getByLabel("Reason").press("Enter");
  await until("a reason is asked for", async () => (await dialog.locator(".refusal").innerText()).includes("Reason"));
  await dialog.getByLabel("Reason").fill("hangs");
  await dialog.getByLabel("Reason").press("Enter");
  await dialog.waitFor({ state: "detached" });
  await until("it is told", async () => (await page.locator(".timeline").innerText()).includes("an operator evicted it"));
  await page.getByRole("button", { name: "Evict worker-a" }).click();
  await until("the last one is known to be the last", async () => (await dialog.innerText()).includes("then nobody reads until a consumer joins"));
  await press("Cancel");

  // Only one: who was evicted would join again.
  const again = keepBeating(workers.slice(0, 1));
  await page.getByRole("button", { name: "Delete the group" }).click();
  await dialog.getByLabel("Write the group's name").fill("warehouse");
  await dialog.getByLabel("Reason").fill("is not used");
  await press("Delete the group");
  await until("the refusal is shown", async () => (await dialog.locator(".dialog-message").innerText()).includes("GROUP_HAS_ACTIVE_MEMBERS"));
  assert.match(await dialog.locator(".refusal").innerText(), /has 1 live member; stop its consumers first/);
  await again.stop();
  await dialog.getByLabel("Delete although").check();
  await press("Delete the group");
  await page.waitForURL(/#\/$/);
  await until("it has gone", async () => (await page.locator(".groups").innerText()).includes("billing") && !(await page.locator(".groups").innerText()).includes("warehouse"));

  await page.goBack();
  await until("its page says so", async () => (await page.locator(".group-page .refusal").innerText()).includes("GROUP_NOT_FOUND"));
  assert.equal(await page.locator(".group-page button:visible").count(), 0, "nothing can be done with what is not there");
}
