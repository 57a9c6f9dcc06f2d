// Message filters, dead letters, retention and stream deletion.

import assert from "node:assert/strict";
import { openTab } from "../lib/browser.mjs";
import { createStream } from "../lib/member.mjs";

/** The shard of the key `k`, out of two. */
const KEY_SHARD = 1;

export default async function ({ page, url, until, ask }) {
  await createStream(url, "orders", 2, ["billing"]);
  for (let id = 1; id <= 22; id += 1) await ask(`XADD orders:${id % 7 ? id % 2 : KEY_SHARD} ${id}-0 rsc-key ${id % 7 ? "other" : "k"}`);
  await ask("XADD orders:billing:dlq 1-0 rsc-stream orders:1 rsc-key k");
  await page.goto(`${url}/console#/group/orders/billing/messages`);
  const click = (name) => page.getByRole("button", { name, exact: true }).click();
  const ids = () => page.getByRole("table", { name: "Messages" }).locator("td span.name").allInnerTexts();
  const shows = (expected) => until(`it shows ${expected}`, async () => String(await ids()) === expected);
  const confirm = async (plan, action) => {
    const dialog = page.locator("dialog");
    await dialog.getByLabel("Requested by").fill("tester");
    await dialog.getByLabel("Reason").fill("test");
    const button = dialog.getByRole("button", { name: action, exact: true });
    assert.equal(await button.count(), 0, "the plan comes first");
    await click("Show plan");
    await dialog.getByText(plan).waitFor();
    await button.click();
    await dialog.waitFor({ state: "detached" });
  };

  await click("Next page");
  await shows("2-0,1-0");
  await page.locator("#messages-since").fill("21-0");
  await page.locator("#messages-follow").check();
  await shows("22-0,21-0");
  await page.locator("#messages-key").fill("k");
  await page.locator("#messages-since").fill("8-0");
  await click("Show");
  await page.reload();
  await shows("21-0,14-0");
  await ask(`XADD orders:${KEY_SHARD} 23-0 rsc-key k`);
  await shows("23-0,21-0,14-0");
  await openTab(page, "Dead letters");
  await click("Redrive");
  await confirm("1 dead letter would be redriven", "Redrive");

  await page.getByRole("link", { name: "Streams" }).click();
  await click("Set retention");
  await page.getByLabel("Replay window in hours").fill("120m");
  await confirm("holds back", "Apply");
  await page.locator(".streams").getByText("has not read message 1-0").waitFor();
  await click("Delete stream");
  await page.getByLabel("Type the stream name").fill("orders");
  await page.getByLabel("Also delete all messages").check();
  await confirm("24 undelivered", "Delete");
  await page.getByText("No streams.").waitFor();
}
