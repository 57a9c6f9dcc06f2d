// Groups with missing or corrupt metadata are listed first, with the title of their problem.

import assert from "node:assert/strict";
import { call, createStream } from "../lib/member.mjs";

export default async function ({ page, url, ask, until }) {
  await createStream(url, "orders", 2, ["billing", "lost", "corrupt"]);
  await page.goto(`${url}/console`);
  await until("three groups", async () => (await page.locator(".groups tbody tr").count()) === 3);
  await ask("lost");
  await ask("corrupt");
  const first = page.locator(".groups tbody tr").first();
  await until("the corrupt group is first", async () => (await first.innerText()).includes("corrupt") && (await first.innerText()).includes("The metadata is corrupt"));
  const listed = (await call(url, "GET", "monitoring/groups")).groups.find((group) => group.consumerGroup === "corrupt");
  assert.ok(!(await first.innerText()).includes(listed.problems[0].detail), "the list has only the title");
  assert.match(await first.innerText(), /unknown/);
  await until("the missing group is listed", async () => (await page.locator(".missing").innerText()).includes("{orders:lost}"));
  await until("the instance is degraded", async () => (await page.locator(".instance").innerText()).includes("DEGRADED"));
  await page.locator(".missing a").click();
  await until("the group page shows the error", async () => (await page.locator(".group-head").innerText()).includes("The metadata is missing") && (await page.locator(".group-page .error").innerText()).includes("restore the key"));
  assert.equal(await page.locator(".tabs").isVisible(), false);

  await page.getByRole("button", { name: "Delete group" }).click();
  const dialog = page.locator("dialog");
  await dialog.getByLabel("Type the group name").fill("lost");
  await dialog.getByLabel("Requested by").fill("ops");
  await dialog.getByLabel("Reason").fill("metadata lost");
  await dialog.getByRole("button", { name: "Show plan" }).click();
  await dialog.getByRole("button", { name: "Delete group" }).click();
  await page.waitForURL(/#\/$/);
  await until("nothing is missing any more", async () => (await page.locator(".missing").count()) === 0 && (await page.locator(".groups tbody tr").count()) === 2);
}
