// Runs cases in one browser until the input ends or a case fails. Each line of input is `CASE URL`,
// with the URL of a running coordinator, and is answered with `PASSED`.
// To request an action from the Rust harness, a case prints `ASK …` and waits for a line of input.

import assert from "node:assert/strict";
import { createInterface } from "node:readline";
import { Browser, until } from "./lib/browser.mjs";

const input = createInterface({ input: process.stdin })[Symbol.asyncIterator]();

async function ask(request) {
  process.stdout.write(`ASK ${request}\n`);
  const { value, done } = await input.next();
  if (done) throw new Error(`no reply to ${request}`);
  return value;
}

const browser = await Browser.start();
let code = 0;
let page;
try {
  for await (const line of input) {
    const [name, url] = line.split(" ");
    const { default: run, options } = await import(`./cases/${name}.mjs`);
    await browser.reset(options);
    page = await browser.page(options);
    await run({ page, url, ask, browser, until });
    assert.deepEqual(browser.errors, [], "browser errors");
    process.stdout.write("PASSED\n");
  }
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
