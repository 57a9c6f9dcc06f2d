// Generates the screenshots in docs/images. Not a test.

import path from "node:path";
import { openTab } from "../lib/browser.mjs";
import { call, createStream, startHeartbeats, Member, settle } from "../lib/member.mjs";

const IMAGES = path.resolve(import.meta.dirname, "../../../docs/images");

export function imagePath(name) {
  return path.join(process.env.RSC_CONSOLE_IMAGES ?? IMAGES, `console-${name}.png`);
}

/** Gives `payment-events` failing keys, dead letters, and a key with messages in every state. */
async function addFailures(url, ask) {
  const where = { stream: "payment-events", group: "ledger" };
  await createStream(url, where.stream, 1, [where.group]);
  const member = new Member(url, "ledger-1", where);
  await settle(url, [member], where);
  const redis = (...command) => ask(JSON.stringify(command.map(String)));
  const startedAt = Date.now() - 300_000;
  const idOf = (number) => `${startedAt + number * 7_000}-0`;
  const fields = (key, number) => ["rsc-key", key, "invoice", JSON.stringify({ no: 536_365 + number, country: "EIRE", total: 17.5 * (number + 1) })];
  const timeout = "the tax service did not answer within 30 s";
  const keys = ["14911", "14911", "14911", "14911", "14911", "12583", "14911"];
  for (const [number, key] of keys.entries()) await redis("XADD", "payment-events:0", idOf(number), ...fields(key, number));
  await redis("XREADGROUP", "GROUP", "ledger", member.id, "COUNT", 6, "STREAMS", "payment-events:0", ">");
  await redis("XACK", "payment-events:0", "ledger", idOf(0), idOf(1), idOf(2));
  const failing = [3, 5].map((number) => ({ id: idOf(number), state: "FAILING", attempts: 3, lastError: timeout, queueLength: number === 3 ? 2 : 1 }));
  await redis("HSET", "payment-events:{payment-events:0}:ledger:mailbox", "report", JSON.stringify({ memberId: member.id, instanceId: member.instance, blockedKeys: 2, keyList: "COMPLETE", keys: failing }));
  await ask(`list ${JSON.stringify({ id: idOf(3), state: "FAILING", key: "14911", attempts: 3, waiting: 2, error: timeout })}`);
  for (let number = 1; number <= 37; number += 1) {
    const error = number % 9 === 0 ? "unknown currency XBT" : number % 4 === 0 ? timeout : `invoice ${536_365 + number} has a negative quantity`;
    const source = number === 1 ? idOf(1) : `${number}-0`;
    const header = ["rsc-stream", "payment-events:0", "rsc-id", source, "rsc-deliveries", 5, "rsc-group", "ledger", "rsc-error", error];
    await redis("XADD", "payment-events:ledger:dlq", idOf(number), ...header, ...fields(number === 1 ? 14_911 : 12_400 + number * 131, number));
  }
  return member;
}

/** Opens the plan for removing four shards of `order-events`, and returns its dialog. */
async function showResizePlan(page, url, until) {
  await page.goto(`${url}/console#/`);
  await page.goto(`${url}/console#/group/order-events/billing/coordination`);
  await page.getByRole("button", { name: "Resize stream" }).click();
  const dialog = page.locator("dialog");
  await dialog.getByLabel("New shard count").fill("28");
  await dialog.getByLabel("Requested by").fill("ops");
  await dialog.getByLabel("Reason").fill("the season is over");
  await dialog.getByRole("button", { name: "Show plan" }).click();
  await until("the plan is there", async () => (await dialog.locator(".plan").innerText()).includes("28"));
  return dialog;
}

export default async function ({ page, url, ask, browser, until }) {
  const shot = async (name, item = page, options = {}) => {
    await page.waitForTimeout(1_600);
    await item.screenshot({ path: imagePath(name), ...options });
  };
  await page.setViewportSize({ width: 1160, height: 660 });
  await createStream(url, "order-events", 32, ["billing", "fraud-check"]);
  await createStream(url, "click-events", 6, ["warehouse"]);
  const stream = "order-events";
  const names = ["checkout-eu-1", "checkout-eu-2", "checkout-us-1"];
  const members = names.map((name) => new Member(url, name, { stream, keepsOrder: true }));
  const fraud = ["fraud-1", "fraud-2"].map((name) => new Member(url, name, { stream, group: "fraud-check", keepsOrder: true }));
  const clicks = [new Member(url, "loader-7", { stream: "click-events", group: "warehouse" })];
  await settle(url, members, { stream });
  await settle(url, fraud, { stream, group: "fraud-check" });
  await settle(url, clicks, { stream: "click-events", group: "warehouse" });
  const heartbeats = [startHeartbeats(members, 500), startHeartbeats(fraud, 500), startHeartbeats(clicks, 500)];

  // The traffic would add warnings about a backlog and about its plain XADDs to the plan.
  await page.setViewportSize({ width: 1160, height: 1000 });
  await shot("scale", await showResizePlan(page, url, until));
  await page.keyboard.press("Escape");
  await page.setViewportSize({ width: 1160, height: 660 });
  await ask("traffic");

  await page.goto(`${url}/console#/group/order-events/billing/shards`);
  await page.locator(".cells .cell").first().waitFor();
  await page.waitForTimeout(12_000);
  // A member joins while two others drain slowly.
  members[0].inFlight = 212;
  members[1].inFlight = 0;
  members[2].inFlight = 36;
  const late = new Member(url, "checkout-us-2", { stream, keepsOrder: true });
  await late.beat();
  heartbeats.push(startHeartbeats([late], 500));
  await page.locator('.cells .cell[data-state="DRAINING"]').first().waitFor();
  await page.waitForTimeout(3_500);
  await shot("shards");

  for (const member of members) member.finish();
  await until("it is stable", async () => (await call(url, "GET", "streams/order-events/groups/billing")).state === "STABLE");
  // Scale in with a backlog on the removed shards.
  await ask("lag");
  const dialog = await showResizePlan(page, url, until);
  await dialog.getByRole("button", { name: "Resize" }).click();
  await page.locator('.migration.active').waitFor();
  await until("the drain status is shown", async () => (await page.locator(".migration.active .message").count()) >= 1);
  await page.getByRole("button", { name: "Dismiss" }).click();
  await page.waitForTimeout(8_000);
  await page.evaluate(() => document.activeElement.blur());
  await shot("migration");

  heartbeats.push(startHeartbeats([await addFailures(url, ask)], 500));
  await page.goto(`${url}/console#/group/payment-events/ledger/key?key=14911`);
  await page.locator(".key-messages").waitFor();
  await page.waitForTimeout(3_000);
  await shot("messages", page, { fullPage: true });
  await openTab(page, "Dead letters");
  await page.locator(".error-counts").waitFor();
  await shot("dead-letters");

  await call(url, "DELETE", "streams/order-events/groups/billing/members/checkout-us-2", { requestedBy: "ops", reason: "hangs since 14:10" }).catch(() => {});
  await fetch(`${url}/coord/v1/streams/click-events/groups/warehouse`, { method: "DELETE", headers: { "content-type": "application/json" }, body: JSON.stringify({ requestedBy: "ops", reason: "is not used" }) });
  await page.goto(`${url}/console#/`);
  await page.locator(".groups").waitFor();
  await until("everything is read", async () => !(await page.locator(".groups").innerText()).includes("…"));
  await shot("overview");
  await page.goto(`${url}/console#/audit`);
  await page.locator(".audit").waitFor();
  await shot("audit");
  const login = await browser.page({ width: 640, height: 460 });
  await login.route("**/monitoring/session", (route) => route.fulfill({ status: 401, json: { status: "UNAUTHORIZED", errorCode: "UNAUTHORIZED", message: "authentication required" } }));
  await login.goto(`${url}/console`);
  await login.getByLabel("User").fill("ops");
  await login.getByLabel("Password").fill("not this one");
  await shot("login", login);
  for (const item of heartbeats) item.stop();
}
