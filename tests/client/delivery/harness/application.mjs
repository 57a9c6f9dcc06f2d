// The application behind each sidecar of the crash and soak tests.
// Usage: node application.mjs PORT JOURNAL [--long-jobs]
import { appendFileSync, existsSync } from "node:fs";
import { createServer } from "node:http";
import { json } from "node:stream/consumers";
import { setTimeout } from "node:timers/promises";

const HANDLER_MS = 15;
const FAIL_EVERY = 199;
// Longer than the lease of the crash test.
const LONG_JOB_MS = 3000;
const LONG_JOB_EVERY = 97;
const [port, journal, longJobs] = process.argv.slice(2);
let requests = 0;

async function handle(request) {
  const { key, fields, deliveries } = await json(request);
  if (fields.invalid) return 422;
  if (fields.outageFile && existsSync(fields.outageFile)) return 500;
  const isLong = longJobs && fields.sequence % LONG_JOB_EVERY === 0;
  await setTimeout(Number(fields.workMs ?? (isLong ? LONG_JOB_MS : HANDLER_MS)));
  if (++requests % FAIL_EVERY === 0 && deliveries === 1) return 500;
  appendFileSync(journal, `${fields.sequence} ${key}\n`);
  return 204;
}

createServer(async (request, response) => {
  response.writeHead(await handle(request).catch(() => 400)).end();
}).listen(port, "127.0.0.1");
