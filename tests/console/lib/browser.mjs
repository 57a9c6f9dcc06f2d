// Launches Chromium and collects page errors.

import { readFile } from "node:fs/promises";
import path from "node:path";
import { chromium } from "playwright-core";

/** Timeout for each wait, generous for slow machines. */
export const DEADLINE = 30_000;
const MAX_POLL_INTERVAL = 200;
const POLL_PAUSE = 7_000;

const FLAGS = [
  "--headless", "--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking",
  "--disable-component-update", "--disable-sync", "--disable-dev-shm-usage",
];

export class Browser {
  static async start() {
    const browser = new Browser();
    browser.chromium = await chromium.launch({
      executablePath: process.env.RSC_TEST_CHROMIUM ?? "/usr/bin/chromium",
      args: FLAGS,
      timeout: DEADLINE * 2,
    });
    return browser;
  }

  /** Closes all pages, and forgets their storage and errors. */
  async reset({ timezoneId = "UTC" } = {}) {
    await this.context?.close();
    // Without a GPU, an animation keeps a core busy.
    this.context = await this.chromium.newContext({ locale: "en-GB", timezoneId, reducedMotion: "reduce" });
    this.errors = [];
  }

  /** Opens a page that records script errors and Content Security Policy violations. */
  async page({ width = 1280, height = 900, scheme = "light" } = {}) {
    const page = await this.context.newPage();
    page.setDefaultTimeout(DEADLINE);
    await page.setViewportSize({ width, height });
    await page.emulateMedia({ colorScheme: scheme });
    page.on("pageerror", (error) => this.errors.push(`error: ${error.stack}`));
    page.on("dialog", (dialog) => {
      this.errors.push(`the page opened a window: ${dialog.message()}`);
      dialog.dismiss();
    });
    page.on("console", (message) => {
      // Failed requests are expected; the console displays them itself.
      if (message.type() === "error" && !message.text().startsWith("Failed to load resource")) this.errors.push(`console: ${message.text()}`);
    });
    await this.fromDisk(page);
    return page;
  }

  /** Serves assets from the directory in `RSC_CONSOLE_ASSETS`, if set, to avoid rebuilding. */
  async fromDisk(page) {
    const directory = process.env.RSC_CONSOLE_ASSETS;
    if (!directory) return;
    await page.route(/\/console(\/.*)?$/, async (route) => {
      const response = await route.fetch({ headers: { ...route.request().headers(), "if-none-match": "" } });
      const name = new URL(route.request().url()).pathname.split("/")[2] ?? "index.html";
      await route.fulfill({ response: response, body: await readFile(path.join(directory, name)) });
    });
  }

  async stop() {
    await this.chromium.close();
  }
}

/** Polls until `condition` is truthy. */
export async function until(description, condition) {
  const startedAt = performance.now();
  let last;
  for (let delay = 50; ; delay = Math.min(2 * delay, MAX_POLL_INTERVAL)) {
    try {
      last = await condition();
      if (last) return last;
    } catch (error) {
      last = error;
    }
    if (performance.now() - startedAt > DEADLINE) throw new Error(`timed out waiting until ${description}; last: ${last?.stack ?? last}`);
    await new Promise((resolve) => setTimeout(resolve, delay));
  }
}

/** Opens a tab of the group page, and waits until it is shown. */
export async function openTab(page, name) {
  const link = page.locator(".tabs").getByRole("link", { name });
  await link.click();
  await link.and(page.locator("[aria-current]")).waitFor();
}

/** Waits until the text of `selector` matches `pattern`. */
export function shows(page, selector, pattern) {
  return until(`${selector} shows ${pattern}`, async () => pattern.test(await page.locator(selector).innerText({ timeout: 1_000 })));
}

/** Takes over the page's clock. Returns a function like `until` that skips the pauses between polls. */
export async function skipPauses(page) {
  let running = 0;
  page.on("request", () => (running += 1));
  page.on("requestfinished", () => (running -= 1));
  page.on("requestfailed", () => (running -= 1));
  await page.clock.install();
  return (description, condition) =>
    until(description, async () => {
      if (await condition()) return true;
      // A request that seems slow would make the page poll less often.
      if (!running) await page.clock.fastForward(POLL_PAUSE);
      return false;
    });
}
