// `node run.mjs CASE URL` runs one case against a running coordinator.
// To request an action from the Rust harness, a case prints `ASK …` and waits for a line of input.

import assert from "node:assert/strict";
import { createInterface } from "node:readline";
import { Browser, until } from "./lib/browser.mjs";

const [name, url] = process.argv.slice(2);
const replies = createInterface({ input: process.stdin })[Symbol.asyncIterator]();

async function ask(request) {
  process.stdout.write(`ASK ${request}\n`);
  const { value, done } = await replies.next();
  if (done) throw new Error(`no reply to ${request}`);
  return value;
}

const browser = await Browser.start();
let code = 0;
let page;
try {
  const { default: run, options } = await import(`./cases/${name}.mjs`);
  page = await browser.page(options);
  await run({ page, url, ask, browser, until });
  assert.deepEqual(browser.errors, [], "browser errors");
} catch (error) {
  code = 1;
  console.error(error.stack, "\n", browser.errors);
  const text = await page?.locator("body").innerText({ timeout: 2_000 }).catch(() => "");
  console.error("page text:\n", text);
  if (process.env.RSC_CONSOLE_FAILED) await page?.screenshot({ path: process.env.RSC_CONSOLE_FAILED, fullPage: true }).catch(() => {});
} finally {
  await browser.stop().catch((error) => console.error(error));
}
process.exit(code);
