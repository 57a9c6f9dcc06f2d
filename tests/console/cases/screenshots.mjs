// Generates the screenshots in docs/images. Not a test.

import path from "node:path";
import { call, createStream, startHeartbeats, Member, settle } from "../lib/member.mjs";

const IMAGES = path.resolve(import.meta.dirname, "../../../docs/images");

export default async function ({ page, url, ask, browser, until }) {
  const shot = async (name, item = page, options = {}) => {
    await page.waitForTimeout(1_600);
    await item.screenshot({ path: path.join(process.env.RSC_CONSOLE_IMAGES ?? IMAGES, `console-${name}.png`), ...options });
  };
  await page.setViewportSize({ width: 1160, height: 660 });
  await createStream(url, "orders", 32, ["billing", "fraud-check"]);
  await createStream(url, "clicks", 6, ["warehouse"]);
  await createStream(url, "invoices", 4, ["archive"]);
  const names = ["checkout-eu-1", "checkout-eu-2", "checkout-us-1"];
  const members = names.map((name) => new Member(url, name));
  const fraud = ["fraud-1", "fraud-2"].map((name) => new Member(url, name, { group: "fraud-check" }));
  const clicks = [new Member(url, "loader-7", { stream: "clicks", group: "warehouse" })];
  await settle(url, members);
  await settle(url, fraud, { group: "fraud-check" });
  await settle(url, clicks, { stream: "clicks", group: "warehouse" });
  const heartbeats = [startHeartbeats(members, 500), startHeartbeats(fraud, 500), startHeartbeats(clicks, 500)];
  await ask("traffic");

  await page.goto(`${url}/console#/group/orders/billing`);
  await page.locator(".cells .cell").first().waitFor();
  await page.waitForTimeout(12_000);
  // A member joins while two others drain slowly.
  members[0].inFlight = 212;
  members[1].inFlight = 0;
  members[2].inFlight = 36;
  const late = new Member(url, "checkout-us-2");
  await late.beat();
  heartbeats.push(startHeartbeats([late], 500));
  await page.locator('.cells .cell[data-state="DRAINING"]').first().waitFor();
  await page.waitForTimeout(3_500);
  await shot("group");
  await page.emulateMedia({ colorScheme: "dark" });
  await shot("group-dark");
  await page.emulateMedia({ colorScheme: "light" });
  await page.locator('.cells .cell[data-state="DRAINING"]').first().click();
  const phone = await browser.page({ width: 390, height: 844 });
  await phone.goto(`${url}/console#/group/orders/billing`);
  await phone.locator('.cells .cell[data-state="DRAINING"]').first().waitFor();
  await shot("phone", phone);
  await phone.close();

  for (const member of members) member.finish();
  await until("it is stable", async () => (await call(url, "GET", "streams/orders/groups/billing")).state === "STABLE");
  // Scale in with a backlog on the removed shards.
  await ask("lag");
  await page.goto(`${url}/console#/`);
  await page.goto(`${url}/console#/group/orders/billing`);
  await page.getByRole("button", { name: "Resize stream" }).click();
  const dialog = page.locator("dialog");
  await dialog.getByLabel("New shard count").fill("28");
  await dialog.getByLabel("Requested by").fill("ops");
  await dialog.getByLabel("Reason").fill("the season is over");
  await dialog.getByRole("button", { name: "Show plan" }).click();
  await until("the plan is there", async () => (await dialog.locator(".plan").innerText()).includes("28"));
  await dialog.evaluate((item) => [item, ...item.querySelectorAll("*")].forEach((part) => { part.scrollTop = 0; }));
  await shot("scale", dialog);
  await dialog.getByRole("button", { name: /^Change to/ }).click();
  await page.locator('.migration.active').waitFor();
  await until("the drain status is shown", async () => (await page.locator(".migration.active tbody tr").count()) >= 1);
  // The change may have warnings that its plan did not have.
  await page.keyboard.press("Escape");
  await page.locator(".migrations").scrollIntoViewIfNeeded();
  await page.locator("#messages-shard").fill("3");
  await page.getByRole("button", { name: "Show", exact: true }).click();
  await page.locator(".messages").waitFor();
  await page.locator("#messages-shard").evaluate((item) => scrollTo(0, item.getBoundingClientRect().top + scrollY - 110));
  await shot("messages");
  await page.locator(".charts").evaluate((item) => scrollTo(0, item.getBoundingClientRect().top + scrollY - 110));
  await page.waitForTimeout(8_000);
  await shot("migration");

  await call(url, "DELETE", "streams/orders/groups/billing/members/checkout-us-2", { requestedBy: "ops", reason: "hangs since 14:10" }).catch(() => {});
  await fetch(`${url}/coord/v1/streams/clicks/groups/warehouse`, { method: "DELETE", headers: { "content-type": "application/json" }, body: JSON.stringify({ requestedBy: "ops", reason: "is not used" }) });
  await ask("lose invoices");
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
