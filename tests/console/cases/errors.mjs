// Dialogs explain API and proxy errors without HTTP jargon.

import assert from "node:assert/strict";
import { createStream, Member } from "../lib/member.mjs";

const HTTP_JARGON = /GET|POST|HTTP|\/coord|"force"|requestedBy|ShardCount|\b50\d\b|Bearer/;

export default async function ({ page, url, until }) {
  await createStream(url, "orders", 2);
  await new Member(url, "worker").beat();
  await page.goto(`${url}/console#/group/orders/billing`);

  const dialog = page.locator("dialog");
  const press = () => dialog.getByRole("button", { name: "Show plan" }).click();
  const error = dialog.locator(".error");
  await page.getByRole("button", { name: "Delete group" }).click();
  await dialog.getByLabel("Type the group name").fill("billing");
  await dialog.getByLabel("Requested by").fill("ops");
  await dialog.getByLabel("Reason").fill("is not used");
  await press();
  await until("the conflict and hint are shown", async () => /has 1 live member.*force/.test(await error.innerText()));
  assert.doesNotMatch(await dialog.innerText(), HTTP_JARGON);

  await dialog.getByLabel("Force deletion").check();
  await press();
  await dialog.locator(".plan").waitFor();
  // Simulate a proxy whose upstream is down.
  await page.route("**/coord/v1/streams/**", (route) => route.fulfill({ status: 502, contentType: "text/html", body: "<h1>Bad Gateway</h1>" }));
  await dialog.getByRole("button", { name: "Delete group" }).click();
  await until("the proxy error is shown", async () => (await error.innerText()).includes("a proxy responded instead of the coordinator"));
  assert.match(await error.innerText(), /may have been applied/);
  assert.doesNotMatch(await dialog.innerText(), HTTP_JARGON);
}
