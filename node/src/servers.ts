// Runs Redis and a coordinator for tests, as processes that cannot outlive their parent.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, readFile, writeFile } from "node:fs/promises";
import { type AddressInfo, connect, createServer, type Socket } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { buffer } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";

import { findProgram } from "./binary.js";
import { RscError, StartError } from "./errors.js";

const START_TIMEOUT_MS = 30_000;
const PORT_ATTEMPTS = 5;
/** Runs a server in the directory `$1`, until the end of the input, which follows even from `kill -9`. */
const WATCHDOG = `
directory=$1; shift
("$@"; echo "exited with code $?") >"$directory/log" 2>&1 </dev/null &
read -r line; rm -rf "$directory"; kill -s KILL 0`;

export interface Server {
  port: number;
  stop(): Promise<void>;
}

/** Redis cannot pick a port, so this tries another one if its choice has been taken. */
export async function startRedis(program: string | undefined): Promise<Server> {
  const anyServer = 'exec "$(command -v redis-server || command -v valkey-server || echo redis-server)" "$@"';
  const command = program ? [program] : ["/bin/sh", "-c", anyServer, "sh"];
  for (let attempt = 1; ; attempt++) {
    const port = String(await freePort());
    const flags = ["--bind", "127.0.0.1", "--port", port, "--save", ""];
    try {
      const ready = /port=(\d+)[^]*Ready to accept connections/;
      return await start("Redis", ready, async (directory) => [...command, ...flags, "--dir", directory]);
    } catch (error) {
      if (attempt === PORT_ATTEMPTS || !String(error).includes("Address already in use")) throw error;
    }
  }
}

export function startCoordinator(redisUrl: string, config: string): Promise<Server> {
  return start("the coordinator", / listening addr="?[\d.]+:(\d+)\b.*\n/, async (directory) => {
    const file = join(directory, "rsc.toml");
    await writeFile(file, config);
    const flags = ["--listen", "127.0.0.1:0", "--insecure", "--redis-url", redisUrl, "--config", file];
    return [findProgram(), "serve", ...flags];
  });
}

/** Waits until `ready` finds the port in the output. An open port could be another process's. */
async function start(name: string, ready: RegExp, prepare: (directory: string) => Promise<string[]>) {
  const directory = await mkdtemp(join(tmpdir(), "rsc-"));
  const variables = Object.entries(process.env).filter(([variable]) => !variable.startsWith("RSC_"));
  const logging = { RSC_TELEMETRY__LOG_FORMAT: "text", RSC_TELEMETRY__LOG_FILTER: "info" };
  const watchdog = spawn(
    "/bin/sh",
    ["-c", WATCHDOG, "rsc-watchdog", directory, ...(await prepare(directory))],
    {
      env: { ...Object.fromEntries(variables), ...logging },
      stdio: ["pipe", "ignore", "ignore"],
      // It needs a process group of its own to kill.
      detached: true,
    },
  );
  const exited = once(watchdog, "exit");
  watchdog.unref();
  (watchdog.stdin as Socket).unref();
  const stop = async () => {
    watchdog.ref();
    watchdog.stdin.destroy();
    await exited;
  };
  const deadline = performance.now() + START_TIMEOUT_MS;
  for (;;) {
    const output = await readFile(join(directory, "log"), "utf8").catch(() => "");
    const match = ready.exec(output);
    if (match) return { port: Number(match[1]), stop };
    if (/^exited with code/m.test(output) || performance.now() > deadline) {
      await stop();
      throw new StartError(`failed to start ${name}:\n${output}`);
    }
    await sleep(5);
  }
}

async function freePort(): Promise<number> {
  const probe = createServer().listen(0, "127.0.0.1");
  await once(probe, "listening");
  const { port } = probe.address() as AddressInfo;
  await once(probe.close(), "close");
  return port;
}

/** Runs a Redis command whose reply consists of integers, strings and lists. */
export async function callRedis(port: number, ...command: string[]): Promise<unknown> {
  const socket = connect(port, "127.0.0.1");
  const parts = command.map((part) => `$${Buffer.byteLength(part)}\r\n${part}\r\n`);
  socket.write(`*${parts.length}\r\n${parts.join("")}QUIT\r\n`);
  const reply = await buffer(socket);
  let position = 0;
  const readValue = (): unknown => {
    const line = reply.toString("utf8", position, reply.indexOf("\r\n", position));
    const number = Number(line.slice(1));
    position += line.length + 2;
    if (line.startsWith(":")) return number;
    if (line.startsWith("*")) return Array.from({ length: number }, readValue);
    if (!line.startsWith("$")) throw new RscError(`${command[0]} failed: ${line}`);
    const bytes = reply.subarray(position, position + number);
    position += number + 2;
    return bytes;
  };
  return readValue();
}
