// Prints each request as a JSON line, and responds as its message says. Usage: node application.mjs PORT
//
// The field `responses` lists an action for each request with that message. After those, it gets 204.
import { writeSync } from "node:fs";
import { createServer } from "node:http";
import { json } from "node:stream/consumers";

const requestsById = new Map();
const held = [];

const server = createServer(async (request, response) => {
  const body = await json(request);
  const { url, headers, socket } = request;
  writeSync(1, `${JSON.stringify({ url, headers, body, atMs: Date.now() })}\n`);
  const earlier = requestsById.get(body.id) ?? 0;
  requestsById.set(body.id, earlier + 1);
  const action = JSON.parse(body.fields.responses ?? "[]")[earlier] ?? { status: 204 };
  // Acts as if its keep-alive timeout always expired just when the next request is under way.
  if (Date.now() - socket.lastUsed > 1000) return socket.destroy();
  socket.lastUsed = Date.now();
  if (action === "reset") return socket.resetAndDestroy();
  if (action === "crash") return process.kill(process.pid, "SIGKILL");
  if (action === "hold") return held.push(response);
  response.writeHead(action.status, action.headers);
  if (action.body === "endless") return writeForever(response);
  if (action.body === "stalled") return response.flushHeaders();
  response.end(action.body === "echo" ? headers.authorization : action.body);
}).listen(process.argv[2], "127.0.0.1");

function writeForever(response) {
  response.write("x".repeat(10_000), (error) => error || setImmediate(writeForever, response));
}

process.on("SIGTERM", () => server.close());
process.on("SIGUSR2", () => held.splice(0).forEach((response) => response.writeHead(204).end()));
