// Like application.mjs, with the Node package in place of an HTTP handler.
// Usage: node package.mjs PORT HANDLER_MS PACKAGE_FILE STREAM GROUP CONCURRENCY
import { createServer } from "node:http";
import { setTimeout as sleep } from "node:timers/promises";

const [port, handlerMs] = process.argv.slice(2).map(Number);
const [packageFile, stream, group, concurrency] = process.argv.slice(4);
const { Consumer } = await import(packageFile);
const keys = new Set();
let handled = 0;

createServer((_, response) => response.end(JSON.stringify({ handled, keys: keys.size }))).listen(port, "127.0.0.1");

await new Consumer(stream, group, { concurrency: Number(concurrency) }).run(async ({ key }) => {
  if (handlerMs > 0) await sleep(handlerMs);
  keys.add(key);
  handled += 1;
});
process.exit();
