// Runs Redis and a coordinator for tests with `rsc dev`, which cannot outlive its parent.

import { spawn } from "node:child_process";
import { once } from "node:events";
import type { Socket } from "node:net";
import { createInterface } from "node:readline";
import { text } from "node:stream/consumers";

import { findProgram } from "./binary.js";
import { StartError } from "./errors.js";

export interface RunningServers {
  urls: { coordinator: string; redis: string };
  stop(): Promise<void>;
}

/** Starts both servers, and waits until they are ready. `config` is TOML. */
export async function startServers(config: string, redisServer: string | undefined): Promise<RunningServers> {
  const flags = [`--for-tests=${config}`];
  if (redisServer) flags.push(`--redis-server=${redisServer}`);
  // A Ctrl-C for the parent's process group does not reach a detached child.
  const child = spawn(findProgram(), ["dev", ...flags], { detached: true });
  // Resolves to the reason once the child has ended, or has failed to start.
  const ended = Promise.all([text(child.stderr), once(child, "exit")]).then(([errors]) => errors, String);
  const lines = createInterface(child.stdout);
  const [line] = await Promise.race([once(lines, "line"), ended.then(() => [])]);
  if (!line) throw new StartError(`failed to start the servers:\n${await ended}`);

  const [coordinator, redis] = line.split(" ");
  const handles = [child, child.stdin as Socket, child.stdout as Socket, child.stderr as Socket];
  for (const handle of handles) handle.unref();
  const stop = async () => {
    for (const handle of handles) handle.ref();
    child.stdin.destroy();
    await ended;
  };
  return { urls: { coordinator, redis }, stop };
}
