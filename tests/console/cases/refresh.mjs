// A refresh keeps the scroll position, the selection, the focus and the button under the pointer.

import assert from "node:assert/strict";
import { openTab, shows, skipPauses } from "../lib/browser.mjs";
import { createStream, Member, settle } from "../lib/member.mjs";

const KEYS = 45;
const UNLISTED = 15;
/** An owner reports at most 20 keys of a shard. */
const SHARDS = [0, 1, 2];

export default async function ({ page, url, ask }) {
  const redis = (...words) => ask(JSON.stringify(words));
  const refreshesTo = (selector, pattern) => pollUntil(`${selector} shows ${pattern}`, async () => pattern.test(await page.locator(selector).innerText()));
  await createStream(url, "orders", SHARDS.length);
  const member = new Member(url, "worker");
  await settle(url, [member]);
  const startedAt = Date.now() - 1_000;
  const rows = Array.from({ length: KEYS }, (_, at) => ({ id: `${startedAt}-${at}`, state: "FAILING", key: `key-${at}`, attempts: 1, lastError: at % 3 ? "down" : "invalid", queueLength: 1 }));
  const rowsOf = (shard, keys) => keys.filter(({ id }) => id.split("-")[1] % SHARDS.length === shard);
  for (const shard of SHARDS) {
    const add = `for i = ${shard}, ${KEYS + UNLISTED - 1}, ${SHARDS.length} do redis.call('XADD', KEYS[1], '${startedAt}-' .. i, 'rsc-key', 'key-' .. i) end`;
    await redis("EVAL", add, "1", `orders:${shard}`);
    await redis("XREADGROUP", "GROUP", "billing", "worker", "STREAMS", `orders:${shard}`, ">");
  }
  const report = async (all, unlisted = 0) => {
    for (const shard of SHARDS) {
      const keys = rowsOf(shard, all);
      const text = JSON.stringify({ memberId: member.id, instanceId: member.instance, keyList: "COMPLETE", blockedKeys: keys.length + unlisted, keys });
      await redis("HSET", `orders:{orders:${shard}}:billing:mailbox`, "report", text);
    }
  };
  await report(rows);
  const pollUntil = await skipPauses(page);
  await page.goto(`${url}/console#/group/orders/billing`);

  const row = (at) => page.locator(".pending-keys tr", { has: page.getByText(`key-${at}`, { exact: true }) });
  const skip = row(25).getByRole("button", { name: "Skip" });
  await row(28).getByRole("button", { name: "Retry" }).focus();
  await row(22).locator(".key").selectText();
  const state = () =>
    page.evaluate(() => ({
      scrollTop: document.querySelector(".pending-keys .scroll").scrollTop,
      selection: String(getSelection()),
      focus: document.activeElement.closest("tr")?.dataset.key,
    }));
  const before = await state();
  assert.ok(before.scrollTop > 0 && before.selection === "key-22" && before.focus, JSON.stringify(before));
  await report(rows, UNLISTED / SHARDS.length);
  await refreshesTo(".pending-keys", /60 blocked keys. Only 45 of the blocked keys are listed/);
  assert.deepEqual(await state(), before);

  await page.getByRole("button", { name: "Retry all or by error" }).click();
  const dialog = page.locator("dialog");
  await dialog.getByLabel("Requested by").fill("ops");
  await dialog.getByLabel("Error contains").fill("invalid");
  await page.keyboard.press("Enter");
  await dialog.getByRole("button", { name: "Retry messages" }).click();
  await shows(page, ".outcome", /^15 messages will be retried/);

  // Rows above the pointer end, and its own key changes its state and its rank.
  await skip.hover();
  const place = await skip.boundingBox();
  const staysInPlace = async () => {
    const { x, y } = await skip.boundingBox();
    assert.ok(Math.abs(x - place.x) <= 1 && Math.abs(y - place.y) <= 1, `from ${place.x}, ${place.y} to ${x}, ${y}`);
  };
  const remaining = rows.slice(5).map((item) => (item.key === "key-25" ? { ...item, state: "RUNNING" } : item));
  await report(remaining);
  await refreshesTo(".pending-keys", /40 blocked keys/);
  await staysInPlace();
  await report(remaining.filter((item) => item.key !== "key-25"));
  await refreshesTo(".pending-keys", /39 blocked keys/);
  await staysInPlace();
  assert.equal(await skip.isDisabled(), true);
  await page.mouse.move(0, 0);
  await pollUntil("the ended row goes", async () => (await row(25).count()) === 0);

  await openTab(page, "Dead letters");
  await shows(page, ".dead-letters", /No dead letters/);
  const addDeadLetter = () => redis("XADD", "orders:billing:dlq", "*", "rsc-stream", "orders:0", "rsc-error", "gone", "rsc-key", "k", "total", "5");
  await addDeadLetter();
  await refreshesTo(".dead-letters", /1 dead letter/);
  await page.locator(".dead-letter-list summary").click();
  await addDeadLetter();
  await refreshesTo(".dead-letters", /2 dead letters[^]*total\s+5/);

  await openTab(page, "Messages");
  await shows(page, ".tab:visible .messages", /key-59/);
  await redis("XADD", "orders:0", "*", "rsc-key", "newcomer");
  const offer = page.getByRole("button", { name: "Show new messages" });
  await pollUntil("new messages are offered", () => offer.isVisible());
  // The skipped pauses can let a read get the coordinator's cached page, after which the offer returns.
  await pollUntil("the new message is shown", async () => {
    if (await offer.isVisible()) await offer.click();
    return (await page.locator(".tab:visible .messages").innerText({ timeout: 1_000 })).includes("newcomer");
  });

  // One slow reply does not delay the next read, and a view that is old says so.
  const throttle = await page.evaluateHandle(async () => new (await import("/console/live.js")).Throttle(() => {}));
  await throttle.evaluate((view) => view.run(async () => {}));
  const slowRead = await throttle.evaluateHandle((view) => {
    const reply = Promise.withResolvers();
    return { reply, done: view.run(() => reply.promise) };
  });
  await page.clock.fastForward(11_000);
  const readIfDue = () =>
    throttle.evaluate(async (view) => {
      let hasRead = false;
      await view.runIfDue(async () => (hasRead = true));
      return { hasRead, isOld: view.notice.textContent.startsWith("Out of date") };
    });
  assert.deepEqual(await readIfDue(), { hasRead: false, isOld: true });
  await slowRead.evaluate(({ reply, done }) => {
    reply.resolve();
    return done;
  });
  await page.clock.fastForward(3_000);
  assert.deepEqual(await readIfDue(), { hasRead: true, isOld: false });
}
