// Handles orders and publishes an invoice for each. See docs/guides/other-languages.md.
import { createServer } from "node:http";
import { json } from "node:stream/consumers";

const { HOST = "127.0.0.1", PORT = 3000, RSC_SIDECAR_SECRET: SECRET } = process.env;
const { PUBLISH_URL = "http://127.0.0.1:9000/publish" } = process.env;
const credentials = SECRET ? { authorization: `Bearer ${SECRET}` } : {};

async function publish(messages) {
  const headers = { "content-type": "application/json", ...credentials };
  const response = await fetch(PUBLISH_URL, { method: "POST", headers, body: JSON.stringify(messages) });
  const outcomes = await response.text();
  if (!response.ok) throw new Error(`failed to publish: ${outcomes}`);
}

async function handle(request) {
  if ("origin" in request.headers) return [403, "web pages may not post here"];
  if (request.headers.authorization !== credentials.authorization) return [401, "wrong secret"];
  const order = await json(request);
  if (!order.key) return [422, "the order has no customer"]; // no retry can fix this
  const reference = `${order.shard}/${order.id}`; // an ID is unique only within its shard
  await publish([{ key: order.key, fields: { order: reference } }]);
  return [204]; // acknowledges the message
}

createServer(async (request, response) => {
  const [status, text] = await handle(request).catch((error) => [500, String(error)]);
  response.writeHead(status).end(text);
}).listen(PORT, HOST);
