// From a failing message to its redrive: the list of blocked keys, the payload and the skip.

import assert from "node:assert/strict";
import { createStream } from "../lib/member.mjs";

export default async function ({ page, url, ask }) {
  await createStream(url, "orders", 1, ["billing"]);
  await ask("XADD orders:0 1-0 rsc-key <b>ada</b> amount invalid");
  await ask("XREADGROUP GROUP billing gone STREAMS orders:0 >");
  const keys = [{ id: "1-0", state: "FAILING", attempts: 3, lastError: "<i>no-stock</i>", queueLength: 1 }];
  await ask(`HSET orders:fence:{orders:0} report:billing ${JSON.stringify({ memberId: "gone", keys })}`);
  await page.goto(`${url}/console#/group/orders/billing`);
  const click = (name) => page.getByRole("button", { name, exact: true }).click();
  const confirm = async (plan, action) => {
    const dialog = page.locator("dialog");
    await dialog.getByLabel("Requested by").fill("tester");
    await dialog.getByLabel("Reason").fill("test");
    await click("Show plan");
    await dialog.getByText(plan).waitFor();
    await dialog.getByRole("button", { name: action, exact: true }).click();
    await dialog.waitFor({ state: "detached" });
  };

  const row = await page.getByRole("table", { name: "Blocked and busy keys" }).locator("tbody").innerText();
  assert.match(row, /<b>ada<\/b>[^]*1-0[^]*<i>no-stock<\/i>/);
  await click("1-0");
  await page.locator(".pending-keys").getByText("invalid").waitFor();
  await click("Skip");
  assert.match(await page.locator("dialog").innerText(), /<b>ada<\/b>[^]*State:[^]*<i>no-stock<\/i>/);
  await confirm("would be dead-lettered", "Skip message");
  await page.getByText("No key is blocked or busy.").waitFor();
  await click("List");
  await page.getByText("skipped by tester: <i>no-stock</i>").waitFor();
  await click("Redrive");
  await confirm("1 dead letter would be redriven", "Redrive");
}
