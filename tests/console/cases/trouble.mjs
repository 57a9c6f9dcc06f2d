// A record that is gone and one that cannot be read: on top of all groups, in the coordinator's words.

import assert from "node:assert/strict";
import { call, createStream } from "../lib/member.mjs";

export default async function ({ page, url, ask, until }) {
  await createStream(url, "orders", 2, ["billing", "lost", "spoilt"]);
  await page.goto(`${url}/console`);
  await until("three groups", async () => (await page.locator(".groups tbody tr").count()) === 3);
  await ask("lost");
  await ask("spoilt");
  const first = page.locator(".groups tbody tr").first();
  await until("the spoilt one is the first", async () => (await first.innerText()).includes("spoilt") && (await first.innerText()).includes("GROUP_METADATA_CORRUPT"));
  const listed = (await call(url, "GET", "monitoring/groups")).groups.find((group) => group.consumerGroup === "spoilt");
  const [what] = listed.message.split("; repair it");
  assert.ok((await first.innerText()).includes(what), "word for word");
  assert.match(await first.innerText(), /delete the group and tick “Delete although …”/);
  assert.match(await first.innerText(), /unknown/);
  await until("the lost one is named above", async () => (await page.locator(".missing").innerText()).includes("{orders:lost}"));
  await until("the instance says so", async () => (await page.locator(".instance").innerText()).includes("DEGRADED"));
  await page.locator(".missing a").click();
  await until("its page says what is wrong", async () => (await page.locator(".group-head").innerText()).includes("GROUP_METADATA_MISSING") && (await page.locator(".group-page .refusal").innerText()).includes("restore the key"));
  assert.equal(await page.locator(".cells").isVisible(), false);

  await page.getByRole("button", { name: "Delete the group" }).click();
  const dialog = page.locator("dialog");
  await dialog.getByLabel("Write the group's name").fill("lost");
  await dialog.getByLabel("Requested by").fill("ops");
  await dialog.getByLabel("Reason").fill("its record is gone");
  await dialog.getByRole("button", { name: "Delete the group" }).click();
  await page.waitForURL(/#\/$/);
  await until("nothing is missing any more", async () => (await page.locator(".missing").count()) === 0 && (await page.locator(".groups tbody tr").count()) === 2);
}
