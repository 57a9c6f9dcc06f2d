// A confirmation is limited to its plan, a form sends only what was changed, and every outcome is reported.

import assert from "node:assert/strict";
import { shows } from "../lib/browser.mjs";
import { call, createStream } from "../lib/member.mjs";

const GROUP = "streams/orders/groups/billing";
const OTHER = { requestedBy: "someone else", reason: "test" };

export default async function ({ page, url, ask }) {
  const redis = (...words) => ask(JSON.stringify(words));
  const dialog = page.locator("dialog");
  const press = (name) => dialog.getByRole("button", { name, exact: true }).click();
  const open = async (name, fields = {}) => {
    await page.getByRole("button", { name, exact: true }).click();
    for (const [label, text] of Object.entries({ "Requested by": "ops", Reason: "test", ...fields })) await dialog.getByLabel(label).fill(text);
  };
  await createStream(url, "orders", 4);
  await redis("XADD", "orders:0", "*", "a", "b");
  await page.goto(`${url}/console#/group/orders/billing`);

  // Someone else changes the other setting while the form is open.
  await open("Settings", { "Lease in seconds": "5M" });
  await press("Configure");
  await shows(page, "dialog .error", /5M is ambiguous. Write 5m for minutes, or 5months for months/);
  await call(url, "POST", `${GROUP}/settings`, { rebalanceTimeoutMs: 900_000, ...OTHER });
  await dialog.getByLabel("Lease in seconds").fill("45");
  const settings = async () => (await call(url, "GET", `${GROUP}/settings`)).controls;
  // The user leaves while the change is being saved.
  let hold;
  const held = new Promise((resolve) => (hold = resolve));
  await page.route("**/settings", hold, { times: 1 });
  await press("Configure");
  const route = await held;
  assert.equal(await dialog.getByRole("button", { name: "Cancel" }).isDisabled(), true);
  await page.evaluate(() => (location.hash = "#/audit"));
  await shows(page, ".outcome", /Waiting for its outcome/);
  await route.continue();
  await shows(page, ".outcome", /^The lease is 45 s, and the rebalance timeout 15 min/);
  await page.goBack();
  await open("Settings", { "Lease in seconds": "" });
  await call(url, "POST", `${GROUP}/settings`, { rebalanceTimeoutMs: 800_000, ...OTHER });
  await call(url, "POST", `${GROUP}/settings`, { memberLeaseTtlMs: 50_000, ...OTHER });
  await press("Configure");
  await shows(page, "dialog .error", /Someone has set the lease to 50 s/);
  await press("Configure");
  await dialog.waitFor({ state: "detached" });
  assert.deepEqual(await settings(), { rebalanceTimeoutMs: 800_000 });

  // A message arrives after the plan of a seek.
  await open("Seek", { Position: "2027-01-05" });
  await press("Show plan");
  await shows(page, "dialog .error", /time zone/);
  await dialog.getByLabel("Position").fill("latest");
  const planned = page.waitForResponse(/seek$/);
  await dialog.getByLabel("Position").press("Enter");
  const { confirmWith } = await (await planned).json();
  await shows(page, ".plan", /Skips 1 message/);
  await redis("XADD", "orders:0", "*", "a", "b");
  const sent = page.waitForRequest(/seek$/);
  await press("Seek");
  assert.deepEqual((await sent).postDataJSON(), { shards: null, requestedBy: "ops", reason: "test", ...confirmWith });
  await shows(page, ".outcome", /gives up 1 unprocessed message/);

  // The stream gets another group after the plan.
  await createStream(url, "clicks", 1);
  await page.getByRole("link", { name: "Streams" }).click();
  await page.locator('tr[data-key="clicks"]').getByRole("button", { name: "Delete stream" }).click();
  await dialog.getByLabel("Type the stream name").fill("clicks");
  await dialog.getByLabel("Reason").fill("test");
  await dialog.getByLabel("Also delete all messages").check();
  await press("Show plan");
  await shows(page, ".plan", /^Deletes 1 group.*Deletes 0 messages/);
  await call(url, "POST", "streams/clicks/groups/mail", OTHER);
  await redis("XADD", "clicks:0", "*", "a", "b");
  await press("Delete");
  await shows(page, ".plan", /^Refused: .* nothing was changed[^]*Deletes 2 groups.*Deletes 1 message[^]*still being written/);
  await press("Delete");
  await shows(page, ".outcome", /^Deleted 2 groups.*Deleted 1 message/);
}
