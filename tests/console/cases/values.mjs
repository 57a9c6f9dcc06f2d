// Values are shown and copied exactly, filters stay, and times have one meaning.

import assert from "node:assert/strict";
import { shows } from "../lib/browser.mjs";
import { createStream } from "../lib/member.mjs";

export const options = { timezoneId: "Asia/Kolkata" };

const FIELDS = {
  padded: "ACME    00042 ",
  lines: "a\tb\r\nc",
  protobuf: "\b\u0001\u0012\u0003abc",
  joined: "👩‍👩‍👧 می‌خواهم",
  hidden: "ad\u200dmin",
};
const SHOWN = { ...FIELDS, lines: "a\tb\\u{d}\nc", protobuf: "\\u{8}\\u{1}\\u{12}\\u{3}abc", hidden: "ad\\u{200d}min" };
const HOUR_MS = 3_600_000;

export default async function ({ page, url, ask }) {
  const redis = (...words) => ask(JSON.stringify(words));
  const click = (name) => page.getByRole("button", { name, exact: true }).click();
  await createStream(url, "orders", 1);
  const publishedAt = Date.now() - 1_000;
  await redis("XADD", "orders:0", `${publishedAt}-0`, "rsc-key", "a  b", ...Object.entries(FIELDS).flat());
  // The browser's clock is wrong.
  await page.clock.install({ time: Date.now() + 5 * HOUR_MS });
  await page.context().grantPermissions(["clipboard-read"]);
  await page.goto(`${url}/console#/group/orders/billing/messages`);

  const clipboard = () => page.evaluate(() => navigator.clipboard.readText());
  const cell = (name) => page.locator(`.fields dt:has(:text-is("${name}")) + dd`);
  for (const [name, value] of Object.entries({ ...FIELDS, "rsc-key": "a  b" })) {
    assert.equal(await cell(name).locator(".exact").innerText(), SHOWN[name] ?? value);
    await cell(name).locator(".exact").selectText();
    await page.keyboard.press("ControlOrMeta+C");
    assert.equal(await clipboard(), value, name);
  }
  await cell("protobuf").getByRole("button", { name: "hex" }).click();
  await cell("protobuf").getByRole("button", { name: "copy" }).click();
  assert.equal(await clipboard(), "08 01 12 03 61 62 63");

  const printed = await page.locator(".messages time").innerText();
  assert.match(printed, /\+05:30$/);
  assert.equal(Date.parse(printed), publishedAt);
  const search = async (since, until = "") => {
    await page.locator("#messages-since").fill(since);
    await page.locator("#messages-until").fill(until);
    await click("Show");
  };
  await search(printed, printed);
  await page.locator(".search-status").getByText(`since ${printed} until ${printed}`).waitFor();
  await cell("padded").waitFor();
  for (const refused of ["5", printed.slice(0, 19)]) {
    await search(refused);
    await page.locator(".tab:visible .error", { hasText: refused }).waitFor();
  }
  await search("5m");
  const resolved = Date.parse(await page.locator(".search-status time").innerText());
  assert.ok(Math.abs(resolved - (Date.now() - 300_000)) < 60_000, `5m is ${new Date(resolved).toISOString()}`);
  await cell("padded").waitFor();

  const add = "for _, key in ipairs({'\\251\\255', 'other'}) do redis.call('XADD', KEYS[1], '*', 'rsc-error', 'gone', 'rsc-field-key', key) end";
  await redis("EVAL", add, "1", "orders:billing:dlq");
  await page.goto(`${url}/console#/group/orders/billing/dead-letters?keyBase64=%2B%2F8%3D`);
  await shows(page, ".dead-letters .panel-head", /^1 dead letter selected/);
  assert.equal(await page.locator("#dead-letters-key").inputValue(), "base64 +/8=");
  await page.locator("#dead-letters-error").fill("gone");
  await click("Show");
  await page.waitForURL(/keyBase64=%2B%2F8%3D&error=gone$/);
}
