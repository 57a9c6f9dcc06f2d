// Generates the screenshots of a group's overview in docs/images, from the demo of `rsc dev`. Not a test.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { createInterface } from "node:readline";
import { imagePath } from "./screenshots.mjs";

const CHART_WINDOW_MS = 60_000;

/** Lets the charts show one minute, so that they are full without a wait of 15 minutes. */
async function shortenWindow(route) {
  const { points } = await (await route.fetch()).json();
  const first = Math.max(0, points.findLastIndex((point) => point.ageMs >= CHART_WINDOW_MS));
  await route.fulfill({ json: { windowMs: CHART_WINDOW_MS, points: points.slice(first) } });
}

export default async function ({ page }) {
  const demo = spawn(process.env.RSC_TEST_BINARY, ["dev", "--listen", "127.0.0.1:0", "--seconds", "3m"]);
  const [firstLine] = await once(createInterface({ input: demo.stdout }), "line");
  await page.route("**/lag/history", (route) => shortenWindow(route).catch(() => {}));
  await page.waitForTimeout(CHART_WINDOW_MS + 20_000);

  await page.setViewportSize({ width: 1160, height: 660 });
  await page.goto(firstLine.split(" ").at(-1));
  await page.getByRole("button", { name: "Retry", exact: true }).waitFor();
  await page.screenshot({ path: imagePath("group"), fullPage: true });
  await page.emulateMedia({ colorScheme: "dark" });
  await page.screenshot({ path: imagePath("group-dark"), fullPage: true });
  await page.emulateMedia({ colorScheme: "light" });
  await page.setViewportSize({ width: 390, height: 844 });
  await page.screenshot({ path: imagePath("phone") });

  await page.close();
  demo.kill();
  await once(demo, "exit");
}
