// An empty view says only what it knows, and the audit page says what it leaves out.

import assert from "node:assert/strict";
import { shows, skipPauses } from "../lib/browser.mjs";
import { call, createStream } from "../lib/member.mjs";

const AUDIT = { requestedBy: "test", reason: "test" };

export default async function ({ page, url }) {
  await Promise.all(["a", "b"].map((stream) => createStream(url, stream, 1)));
  const pollUntil = await skipPauses(page);
  await page.goto(`${url}/console#/group/a/billing/messages?key=k&since=5m`);
  await shows(page, ".tab:visible .placeholder", /^No message with this key was found in this range/);

  // With one stream on each page, the last page empties.
  await page.route(/streams\?limit=50/, (route) => route.continue({ url: route.request().url().replace("limit=50", "limit=1") }));
  await page.getByRole("link", { name: "Streams" }).click();
  await page.getByRole("button", { name: "Next" }).click();
  await page.locator('.streams tr[data-key="b"]').waitFor();
  await call(url, "DELETE", "streams/b", AUDIT);
  await pollUntil("the previous page is shown", () => page.locator('.streams tr[data-key="a"]').isVisible());

  await call(url, "DELETE", "streams/a", { ...AUDIT, dryRun: true });
  await page.getByRole("link", { name: "Audit" }).click();
  await shows(page, ".audit", /delete stream/);
  assert.doesNotMatch(await page.locator(".audit").innerText(), /dry run/);
  await page.getByLabel("Show dry runs").check();
  await shows(page, ".audit", /dry run/);
  const filtered = { entries: [], next: "1-0", sink: "redis", isFiltered: true, droppedRefusals: 37 };
  await page.route(/monitoring\/audit/, (route) => route.fulfill({ json: filtered }));
  await page.getByLabel("Show dry runs").uncheck();
  await shows(page, "main", /only those of your streams[^]*37 more refused requests[^]*Older pages may have some/);
}
