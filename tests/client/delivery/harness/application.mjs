// The application behind each sidecar of the crash and soak tests.
// Usage: node application.mjs PORT JOURNAL
import { appendFileSync, existsSync } from "node:fs";
import { createServer } from "node:http";
import { json } from "node:stream/consumers";
import { setTimeout } from "node:timers/promises";

const HANDLER_MS = 15;
const FAIL_EVERY = 199;
const [port, journal] = process.argv.slice(2);
let requests = 0;

async function handle(request) {
  const { key, fields, deliveries } = await json(request);
  if (fields.invalid) return 422;
  if (fields.outageFile && existsSync(fields.outageFile)) return 500;
  await setTimeout(Number(fields.workMs ?? HANDLER_MS));
  if (++requests % FAIL_EVERY === 0 && deliveries === 1) return 500;
  appendFileSync(journal, `${fields.sequence} ${key}\n`);
  return 204;
}

createServer(async (request, response) => {
  response.writeHead(await handle(request).catch(() => 400)).end();
}).listen(port, "127.0.0.1");
