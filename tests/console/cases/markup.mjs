// Client-supplied names are never interpreted as markup.

import assert from "node:assert/strict";
import { openTab } from "../lib/browser.mjs";
import { call, createStream, Member } from "../lib/member.mjs";

const EVIL = '<img src=x onerror="alert(1)"><script>alert(2)</script>';

export default async function ({ page, url, until }) {
  const where = { stream: `${EVIL} & "orders"`, group: "<b>g</b>" };
  await createStream(url, where.stream, 2, [where.group]);
  const member = new Member(url, EVIL, where);
  await member.beat();
  await member.beat();
  await page.goto(`${url}/console`);
  await page.locator(".group-link", { hasText: "<b>g</b>" }).click();
  await openTab(page, "Shards");
  await until("it is there as text", async () => (await page.locator(".members").innerText()).includes(EVIL));
  await openTab(page, "Coordination");
  await until("it is in the history", async () => (await page.locator(".timeline").innerText()).includes(EVIL));
  await openTab(page, "Shards");
  await page.locator(".cells .cell").first().click();
  assert.ok((await page.locator(".detail").innerText()).includes(EVIL));
  await page.getByRole("button", { name: `Evict ${EVIL}` }).click();
  assert.ok((await page.locator("dialog").innerText()).includes(EVIL));
  assert.equal(await page.locator("main img, main script, main b, dialog img, dialog script").count(), 0);
  await page.keyboard.press("Escape");
  const reason = '"><svg onload=alert(3)>';
  await call(url, "DELETE", member.path.replace(/\/heartbeat$/, ""), { requestedBy: EVIL, reason });
  await page.getByRole("link", { name: "Audit" }).click();
  await until("the audit trail shows the markup as text", async () => {
    const text = await page.locator(".audit").innerText();
    return text.includes(reason) && text.includes(EVIL);
  });
  assert.equal(await page.locator("main img, main svg, main script").count(), 0);

  // Bidirectional and zero-width characters are escaped everywhere.
  const invisible = { stream: "or\u202eders", group: "bil\u200bling" };
  await createStream(url, invisible.stream, 2, [invisible.group]);
  const spoofer = new Member(url, "evil\u202egnp.exe", invisible);
  await spoofer.beat();
  await spoofer.beat();
  await page.goto(`${url}/console`);
  await page.locator(".group-link", { hasText: "bil\\u{200b}ling" }).click();
  const shown = "evil\\u{202e}gnp.exe";
  await openTab(page, "Shards");
  await page.locator(".cells .cell").first().click();
  for (const [tab, part] of [["Coordination", ".timeline"], ["Shards", ".members"], ["Shards", ".detail"]]) {
    await openTab(page, tab);
    await until(`${part} shows it`, async () => (await page.locator(part).innerText()).includes(shown));
  }
  await page.getByRole("button", { name: `Evict ${shown}` }).click();
  assert.ok((await page.locator("dialog").innerText()).includes(shown));
  const hidden = () => page.evaluate(() => {
    const attributes = [...document.querySelectorAll("*")].flatMap((item) => ["title", "aria-label"].map((name) => item.getAttribute(name) ?? ""));
    return [document.title, document.body.innerText, ...attributes].filter((text) => /[\u200b\u202e]/.test(text));
  });
  assert.deepEqual(await hidden(), []);
  await page.keyboard.press("Escape");
  // The escaped name is accepted as confirmation.
  await page.getByRole("button", { name: "Delete group" }).click();
  const dialog = page.locator("dialog");
  await dialog.getByLabel("Type the group name").fill("bil\\u{200b}ling");
  await dialog.getByLabel("Force deletion").check();
  await dialog.getByLabel("Requested by").fill("ops");
  await dialog.getByLabel("Reason").fill("its name");
  await dialog.getByRole("button", { name: "Show plan" }).click();
  await dialog.getByRole("button", { name: "Delete group" }).click();
  await page.waitForURL(/#\/$/);
}
