// The application of the sidecar benchmark. Usage: node application.mjs PORT HANDLER_MS
// GET returns the number of messages handled so far, and how many different keys they had.
import { createServer } from "node:http";

const [port, handlerMs] = process.argv.slice(2).map(Number);
const keys = new Set();
let handled = 0;

createServer((request, response) => {
  if (request.method === "GET") return response.end(JSON.stringify({ handled, keys: keys.size }));
  const chunks = [];
  const finish = () => {
    keys.add(JSON.parse(Buffer.concat(chunks)).key);
    handled += 1;
    response.writeHead(204).end();
  };
  request.on("data", (chunk) => chunks.push(chunk));
  request.on("end", handlerMs > 0 ? () => setTimeout(finish, handlerMs) : finish);
}).listen(port, "127.0.0.1");
