// Handles orders behind the HTTP sidecar, and publishes an invoice for each. The deployment examples
// run it, because it needs no installation. For your own application, see docs/guides/node.md.
import { createServer } from "node:http";
import { json } from "node:stream/consumers";

const { HOST = "127.0.0.1", PORT = 3000, RSC_SIDECAR_SECRET: SECRET } = process.env;
const { SIDECAR_URL = "http://127.0.0.1:9000" } = process.env;
const credentials = SECRET ? { authorization: `Bearer ${SECRET}` } : {};

async function publish(stream, messages) {
  const headers = { "content-type": "application/json", ...credentials };
  const body = JSON.stringify(messages);
  const signal = AbortSignal.timeout(25_000); // the sidecar answers within 22 s, even while Redis is down
  const response = await fetch(`${SIDECAR_URL}/publish/${stream}`, { method: "POST", headers, body, signal });
  const outcomes = await response.text();
  if (!response.ok) throw new Error(`failed to publish: ${outcomes}`);
}

async function handle(request) {
  if ("origin" in request.headers) return [403, "web pages may not post here"];
  if (request.headers.authorization !== credentials.authorization) return [401, "wrong secret"];
  const { key, id, data } = await json(request);
  // The message is retried, because a newer version of this program may understand it.
  if (!key || !Number.isInteger(data?.amount)) return [400, "an order needs a key and an amount"];
  // No retry can help. The message becomes a dead letter, and its key goes on without it.
  if (data.amount < 0) return [422, "the amount is negative", { "rsc-dead-letter": "true" }];
  await publish("invoice-events", [{ key, data: { order: id, amount: data.amount } }]);
  return [204]; // acknowledges the message
}

const server = createServer(async (request, response) => {
  const [status, text, headers] = await handle(request).catch((error) => [500, String(error)]);
  response.writeHead(status, { ...headers, ...(server.listening ? {} : { connection: "close" }) }).end(text);
}).listen(PORT, HOST);

// Closes the port, and exits once the running requests have ended.
process.on("SIGTERM", () => server.close(() => process.exit()));
