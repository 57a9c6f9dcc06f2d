// Prints each request as a JSON line, and responds as its message says. Usage: node application.mjs PORT
//
// The field `responses` lists an action for each request with that message. After those, it gets 204.
// It acts as a proxy whose backend is down from the action "down" until SIGHUP.
import { writeSync } from "node:fs";
import { createServer } from "node:http";
import { text } from "node:stream/consumers";

// Longer than the handler timeout of the test that uses it.
const LATE_MS = 3000;
const requestsById = new Map();
const held = [];
let isDown = false;

const server = createServer(async (request, response) => {
  const { url, headers, socket } = request;
  if (url === "/health") return response.writeHead(isDown ? 502 : 200).end();
  const raw = await text(request);
  const body = JSON.parse(raw);
  writeSync(1, `${JSON.stringify({ url, headers, body, raw: raw.slice(0, 1000), atMs: Date.now() })}\n`);
  const earlier = requestsById.get(body.id) ?? 0;
  requestsById.set(body.id, earlier + 1);
  const action = JSON.parse(body.fields.responses ?? "[]")[earlier] ?? { status: 204 };
  // Acts as if its keep-alive timeout always expired just when the next request is under way.
  if (Date.now() - socket.lastUsed > 1000) return socket.destroy();
  response.on("finish", () => (socket.lastUsed = Date.now()));
  isDown ||= action === "down";
  if (isDown) return response.writeHead(502).end();
  if (action === "reset") return socket.resetAndDestroy();
  if (action === "crash") return process.kill(process.pid, "SIGKILL");
  if (action === "hold") return held.push(response);
  if (action === "late" || action.body === "late") setTimeout(() => response.end(), LATE_MS);
  if (action === "late") return;
  response.writeHead(action.status, action.headers);
  if (action.body === "endless") return writeForever(response);
  if (action.body === "cut") return response.write("x".repeat(100_000), () => setTimeout(() => socket.destroy(), 400));
  if (action.body === "large") return response.end("x".repeat(200_000));
  if (action.body === "late") return response.flushHeaders();
  response.end(action.body === "echo" ? headers.authorization : action.body);
}).listen(process.argv[2], "127.0.0.1");

function writeForever(response) {
  response.write("x".repeat(10_000), (error) => error || setImmediate(writeForever, response));
}

process.on("SIGTERM", () => server.close());
process.on("SIGHUP", () => (isDown = false));
process.on("SIGUSR2", () => held.splice(0).forEach((response) => response.writeHead(204).end()));
