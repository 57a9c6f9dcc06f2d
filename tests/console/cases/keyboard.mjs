// Keyboard-only navigation.

import assert from "node:assert/strict";
import { createStream, Member, settle } from "../lib/member.mjs";

export default async function ({ page, url, until }) {
  await createStream(url, "orders", 6);
  await settle(url, [new Member(url, "worker-a")]);
  await page.goto(`${url}/console`);
  await page.locator(".group-link").waitFor();
  const focused = () => page.evaluate(() => {
    const element = document.activeElement;
    const box = element.getBoundingClientRect();
    const style = getComputedStyle(element);
    return { text: (element.getAttribute("aria-label") ?? element.textContent).trim(), id: element.id, outline: style.outlineStyle !== "none" && parseFloat(style.outlineWidth) >= 2, visible: box.bottom > 0 && box.top < innerHeight && box.width > 0, inDialog: Boolean(element.closest("dialog")) };
  });
  const tabTo = async (description, condition) => {
    for (let step = 0; step < 60; step += 1) {
      await page.keyboard.press("Tab");
      const found = await focused();
      if (condition(found)) return found;
    }
    throw new Error(`no way to ${description} with the Tab key`);
  };
  const skip = await tabTo("the skip link", (item) => item.id === "skip");
  assert.ok(skip.visible && skip.outline, "the skip link is visible");
  await page.keyboard.press("Enter");
  assert.equal((await focused()).id, "main");
  const link = await tabTo("the group", (item) => item.text.startsWith("billing"));
  assert.ok(link.outline && link.visible, JSON.stringify(link));
  await page.keyboard.press("Enter");
  await page.locator(".problems").waitFor();
  await until("focus moves to the new page", async () => (await focused()).id === "main");

  const scale = await tabTo("the button", (item) => item.text === "Resize stream");
  assert.ok(scale.outline && scale.visible);
  await page.keyboard.press("Enter");
  await page.locator("dialog[open]").waitFor();
  for (let step = 0; step < 20; step += 1) {
    const here = await focused();
    assert.ok(here.inDialog || here.text.length > 1000 || here.id === "", `the focus left the dialog: ${here.text.slice(0, 80)}`);
    await page.keyboard.press("Tab");
  }
  await page.keyboard.press("Escape");
  await page.locator("dialog").waitFor({ state: "detached" });
  assert.equal((await focused()).text, "Resize stream", "the focus is where it was");

  const tab = await tabTo("the tab", (item) => item.text === "Shards");
  assert.ok(tab.outline && tab.visible);
  await page.keyboard.press("Enter");
  await page.locator(".cells").waitFor();
  await tabTo("the map", (item) => item.text === "Shards");
  await page.keyboard.press("ArrowRight");
  await page.keyboard.press("ArrowRight");
  await until("the second shard is chosen", async () => (await page.locator(".detail strong").innerText()) === "Shard 1");
  await page.keyboard.press("End");
  await until("the last shard is chosen", async () => (await page.locator(".detail strong").innerText()) === "Shard 5");
  await page.keyboard.press("Enter");
  await until("its messages are shown", async () => (await page.locator("#messages-shard").inputValue()) === "5" && (await page.getByText("orders:5").count()) > 0);
  assert.equal((await focused()).text, "Messages", "the focus does not stay in a hidden tab");
  await page.goBack();
  await page.locator(".cells").waitFor();
  // A button keeps focus when its table is re-rendered.
  await tabTo("eviction", (item) => item.text === "Evict worker-a");
  await settle(url, [new Member(url, "worker-b")]).catch(() => {});
  await until("another one is shown", async () => (await page.locator(".members").innerText()).includes("worker-b"));
  assert.equal((await focused()).text, "Evict worker-a");
}
