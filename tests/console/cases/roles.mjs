// Actions are shown only to users with write permission.

import assert from "node:assert/strict";
import { openTab } from "../lib/browser.mjs";
import { call, createStream, Member, settle } from "../lib/member.mjs";

const ACTIONS = ["Resize stream", "Delete group", "Evict worker-a"];

export default async function ({ page, url, until }) {
  const basic = (user) => ({ authorization: `Basic ${Buffer.from(`${user}:pw-${user}`).toString("base64")}` });
  await createStream(url, "orders", 2, ["billing"], basic("ops"));
  await settle(url, [new Member(url, "worker-a")], {}, basic("ops"));
  await page.goto(`${url}/console#/group/orders/billing/shards`);
  const logIn = async (user, password) => {
    await page.getByLabel("User").fill(user);
    await page.getByLabel("Password").fill(password);
    await page.getByRole("button", { name: "Log in" }).click();
  };
  await logIn("eye", "wrong");
  await page.locator(".error").waitFor();
  assert.ok((await page.locator(".error").innerText()).length > 5);
  assert.equal(await page.locator("nav").isVisible(), false, "navigation is hidden before login");

  await logIn("eye", "pw-eye");
  await page.locator(".cells .cell").first().waitFor();
  await page.locator(".members .chip").first().waitFor();
  assert.match(await page.locator("#user").innerText(), /eye READ/);
  for (const name of ACTIONS) assert.equal(await page.getByRole("button", { name }).count(), 0, name);
  assert.equal(await page.locator("th.actions").count(), 0);
  await until("it is live with a token", async () => (await page.locator("#live").innerText()) === "live");
  await page.reload();
  await page.locator(".cells .cell").first().waitFor();
  assert.match(await page.locator("#user").innerText(), /eye READ/, "the session outlives a reload");

  // The next step of a problem is a link for a reader, and a button for a writer.
  await call(url, "POST", "streams/orders/groups/billing/pause", { requestedBy: "test", shards: [1] }, basic("ops"));
  await openTab(page, "Overview");
  const paused = page.locator('[data-problem="PAUSED"]');
  await paused.getByRole("link", { name: "Show the shards" }).waitFor();
  assert.equal(await paused.getByRole("button").count(), 0);
  await openTab(page, "Shards");

  const copy = { authorization: `Bearer ${await page.evaluate(() => sessionStorage.getItem("rsc-token"))}` };
  await page.getByRole("button", { name: "Log out" }).click();
  await until("the token is revoked", async () => (await fetch(`${url}/coord/v1/monitoring/session`, { headers: copy })).status === 401);
  await logIn("ops", "pw-ops");
  await page.locator(".members .chip").first().waitFor();
  for (const name of ACTIONS) assert.equal(await page.getByRole("button", { name }).count(), 1, name);
  await openTab(page, "Overview");
  await paused.getByRole("button", { name: "Resume the group" }).click();
  await page.locator("dialog").getByRole("button", { name: "Show plan" }).click();
  await page.locator("dialog").getByRole("button", { name: "Resume" }).click();
  await paused.waitFor({ state: "detached" });
  await page.goto(`${url}/console#/audit`);
  await until("the trail is shown", async () => (await page.locator(".audit").innerText()).includes("create stream"));
  await fetch(`${url}/coord/v1/streams/intruder`, { method: "POST" });
  await page.getByLabel("Requests of").selectOption("applications");
  await page.locator(".audit").getByText("streams/intruder").waitFor();
  assert.equal(await page.locator(".audit tbody tr").count(), 1);

  // The outcome of the resume has stayed across pages, but the next user must not see it.
  assert.equal(await page.locator(".outcome").count(), 1);
  await page.getByRole("button", { name: "Log out" }).click();
  await page.getByLabel("Password").waitFor();
  assert.equal(await page.locator(".outcome").count(), 0);
}
