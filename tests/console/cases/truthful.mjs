// Counts, cut texts, old views, pages, outcomes and forms say what is so.

import assert from "node:assert/strict";
import { openTab, shows, skipPauses } from "../lib/browser.mjs";
import { call, createStream, Member, settle } from "../lib/member.mjs";

export const options = { width: 1280, height: 800 };

const GROUP = "streams/orders/groups/billing";

export default async function ({ page, url, ask, until }) {
  const redis = (...words) => ask(JSON.stringify(words));
  const dialog = page.locator("dialog");
  const click = (name) => page.getByRole("button", { name, exact: true }).click();
  const press = (name) => dialog.getByRole("button", { name, exact: true }).click();
  const open = async (name, fields = {}) => {
    await click(name);
    for (const [label, text] of Object.entries({ "Requested by": "ops", ...fields })) await dialog.getByLabel(label).fill(text);
  };
  await createStream(url, "orders", 1);
  // Retention would trim the messages, whose IDs are from 1970.
  await call(url, "POST", "streams/orders/retention", { windowMs: null, requestedBy: "test" });
  const member = new Member(url, "worker");
  await settle(url, [member]);
  await redis("EVAL", "for i = 1, 45 do redis.call('XADD', KEYS[1], i .. '-0', 'rsc-key', 'k' .. i, 'a', 1, 'b', 2) end", "1", "orders:0");
  await redis("XREADGROUP", "GROUP", "billing", "worker", "COUNT", "2", "STREAMS", "orders:0", ">");
  const keys = ["timeout", "timeout-of-the-bank"].map((lastError, at) => ({ id: `${at + 1}-0`, state: "FAILING", key: `k${at + 1}`, attempts: 1, lastError, queueLength: 1 }));
  await redis("HSET", "orders:{orders:0}:billing:mailbox", "report", JSON.stringify({ memberId: member.id, instanceId: member.instance, keyList: "COMPLETE", keys }));
  for (const { lastError } of keys) await redis("XADD", "orders:billing:dlq", "*", "rsc-error", lastError, "n", "1");
  const pollUntil = await skipPauses(page);
  await page.goto(`${url}/console#/group/orders/billing`);

  // A retry offers the errors.
  await shows(page, ".pending-keys", /timeout-of-the-bank/);
  await open("Retry all or by error");
  await press("Show plan");
  await shows(page, ".plan", /^2 messages would be retried/);
  await press("timeout");
  await shows(page, ".plan", /^1 message would be retried/);
  await press("Cancel");

  // The list of keys cannot be read, while the rest of the page can.
  await page.route("**/pending", (route) => route.fulfill({ status: 503, json: { message: "Redis is away" } }));
  const notice = page.locator(".pending-keys .old-view");
  await pollUntil("the list says that it is old", () => notice.isVisible());
  await shows(page, "#live", /^not live$/);
  await page.unroute("**/pending");
  await pollUntil("the list is current again", () => notice.isHidden());

  // A row selects what it counts, and a purge asks for its reason first.
  await openTab(page, "Dead letters");
  await page.locator(".error-counts").getByRole("link", { name: "timeout", exact: true }).click();
  await shows(page, ".dead-letters .panel-head", /^1 dead letter selected/);
  await open("Purge selected");
  await press("Show plan");
  await shows(page, "dialog", /Enter a reason to confirm it/);
  assert.equal(await dialog.locator("button.danger").isDisabled(), true);
  await dialog.getByLabel("Reason").fill("test");
  await press("Purge");
  await shows(page, ".outcome", /^1 dead letter purged/);

  await openTab(page, "Messages");
  const firstId = ".tab:visible .messages tbody tr:first-child span.name";
  await shows(page, firstId, /^45-0$/);
  await click("Next page");
  await shows(page, firstId, /^25-0$/);
  await until("the page starts at its top", async () => (await page.locator(firstId).boundingBox()).y > 0);
  await click("Previous page");
  await shows(page, firstId, /^45-0$/);
  await page.locator("#messages-since").fill("5m");
  await page.locator("#messages-until").fill("10m");
  await click("Show");
  await shows(page, ".tab:visible .error", /^Since is after Until/);

  await open("Settings", { "Lease in seconds": "1" });
  await press("Configure");
  await shows(page, "dialog .error", /^Lease in seconds: enter at least 2 s\.$/);
  await press("Cancel");

  await call(url, "POST", `${GROUP}/pause`, { requestedBy: "someone else" });
  await open("Pause", { Shards: "0", "Duration in minutes": "60" });
  await press("Show plan");
  await press("Pause");
  await shows(page, ".outcome", /^Another pause keeps shard 0 paused until it is resumed/);
  await open("Resume");
  await press("Show plan");
  await shows(page, ".plan", /requested by .?someone else/);
  await call(url, "POST", `${GROUP}/resume`, { requestedBy: "someone else" });
  await press("Resume");
  await shows(page, ".outcome", /^Nothing was changed/);

  // The outcome leaves room for the buttons at the end of a page.
  await page.getByRole("link", { name: "Audit" }).click();
  await shows(page, ".audit", /UNCHANGED/);
  await until("the buttons are above the outcome", async () => {
    await page.evaluate(() => scrollTo(0, document.documentElement.scrollHeight));
    const buttons = await page.locator(".pager").boundingBox();
    return buttons.y + buttons.height <= (await page.locator("#outcome").boundingBox()).y;
  });

  const addLarge = "redis.call('XADD', KEYS[1], '*', 'rsc-error', string.rep('e', 600), 'rsc-key', 'large', 'data', string.rep('x', 5 * 2^20))";
  await redis("EVAL", addLarge, "1", "orders:billing:dlq");
  await page.goto(`${url}/console#/group/orders/billing/dead-letters?key=large`);
  await shows(page, ".error-counts", /\(cut; the dead letter's field rsc-error has more\)/);
  await page.locator(".dead-letter-list summary").click();
  await shows(page, ".dead-letter-list", /first 65,536 characters[^]*of orders:billing:dlq with XRANGE/);
}
