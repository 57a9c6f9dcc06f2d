// Creating a stream and a group, their figures and payloads, and removing a group from Redis.

import assert from "node:assert/strict";
import { openTab } from "../lib/browser.mjs";
import { call } from "../lib/member.mjs";

const PAYLOAD = '{"id":12345678901234567890,"id":1.10,"note":"<img/src=x>\\",{","tags":[]}';
const INDENTED = '{\n  "id": 12345678901234567890,\n  "id": 1.10,\n  "note": "<img/src=x>\\",{",\n  "tags": []\n}';
const NESTED = "[".repeat(500) + "]".repeat(500);

export default async function ({ page, url, until, ask }) {
  const click = (name) => page.getByRole("button", { name, exact: true }).click();
  const shows = (selector, pattern) => until(`${selector} matches ${pattern}`, async () => pattern.test(await page.locator(selector).innerText()));
  const dialog = page.locator("dialog");
  const fill = async (fields) => {
    for (const [label, value] of Object.entries({ "Requested by": "tester", ...fields })) await dialog.getByLabel(label, { exact: true }).fill(value);
  };

  await page.goto(url);
  await click("Create stream");
  await fill({ "Stream name": "or{ders", "First group": "billing", Shards: "2" });
  await click("Create");
  await dialog.getByText("INVALID_REQUEST").waitFor();
  await fill({ "Stream name": "orders" });
  await click("Create");
  await shows(".group-head", /Shards\s+2/);

  // If the first sample found this old message, the group would be degraded at once.
  await shows(".group-head", /Lag\s+0/);
  await ask(`XADD orders:0 1-0 json ${PAYLOAD} broken {"a": nested ${NESTED}`);
  await ask("XADD orders:billing:dlq 1-0 rsc-stream orders:0");
  await openTab(page, "Messages");
  await page.locator(".json").waitFor();
  assert.deepEqual(await page.locator(".json").allTextContents(), [INDENTED]);
  await click("raw");
  assert.equal(await page.locator(".json").textContent(), PAYLOAD);

  await page.getByRole("link", { name: "Groups" }).click();
  await shows(".verdict", /groups? needs? attention.*Dead letters\s+1/s);
  await shows('.groups td[data-label="Dead letters"]', /^1/);

  await page.getByRole("link", { name: "Streams" }).click();
  await shows(".streams tbody", /orders\s+1\s+[\d.]+ KiB\s+[^\t]+\/s/);
  await shows(".stream-group", /^billing\s+\w/);
  await shows(".memory", /MiB|KiB/);
  await click("Add group");
  await fill({ "Group name": "mail", "Start position": "5m" });
  await click("Create");
  await shows("h1", /mail/);
  await shows(".outcome", /mail was added, and starts at \d{4}-\S+Z/);

  const audit = { requestedBy: "tester", reason: "test" };
  await call(url, "DELETE", "streams/orders/groups/billing", audit);
  await call(url, "POST", "streams/orders/retention", { windowMs: 0, ...audit });
  await page.getByRole("link", { name: "Streams" }).click();
  await shows(".streams .error", /deleted or unmanaged group billing holds back shard 0/);
  await click("Remove from Redis");
  await fill({ Reason: "retired" });
  await click("Show plan");
  await dialog.getByText("gives up 1 unprocessed message").waitFor();
  await click("Remove");
  await shows('.streams td[data-label="Messages"]', /^0$/);

  await page.getByRole("link", { name: "mail" }).click();
  await click("Delete group");
  await fill({ Reason: "retired" });
  await dialog.getByLabel("Type the group name").fill("mail");
  await dialog.getByLabel("Also remove it from Redis").check();
  await click("Show plan");
  await dialog.getByText("would be removed from shards 0, 1").waitFor();
}
