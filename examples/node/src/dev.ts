// Runs the application on a throwaway PostgreSQL, Redis and coordinator. It is not for production.

import { spawn } from "node:child_process";
import { readFile } from "node:fs/promises";
import type { Socket } from "node:net";
import { text } from "node:stream/consumers";
import { Client } from "pg";
import { Deployment } from "redis-stream-coordinator/testing";

import { ORDER_EVENTS } from "./events.js";

// Prints the directory of the socket. The server stops at the end of the script's input, which follows even
// if this process is killed. Debian and Ubuntu keep the server's programs off PATH.
const RUN_POSTGRES = `
  set -e
  PATH=$PATH:$(ls -d /usr/lib/postgresql/*/bin 2>/dev/null | tail -n 1)
  cd "$(mktemp -d /tmp/postgres-XXXXXX)"
  trap 'pg_ctl stop -s -D data -m immediate || true; rm -rf "$PWD"' EXIT
  pg_ctl init -s -D data -o '-U postgres -A trust -E UTF8 --no-locale --no-sync' >&2
  pg_ctl start -s -D data -l log -o "-h '' -k $PWD -c fsync=off" >&2
  printf %s "$PWD"
  exec >&2
  read -r line || true`;
const UNPRIVILEGED_USER = { uid: 65534, gid: 65534 };

/** Returns the URL of an empty server that listens only on a private Unix socket. */
async function startPostgres(): Promise<string> {
  // PostgreSQL refuses to run as root.
  const user = process.getuid?.() === 0 ? UNPRIVILEGED_USER : {};
  const script = spawn("/bin/sh", ["-c", RUN_POSTGRES], {
    ...user,
    cwd: "/",
    detached: true,
    stdio: ["pipe", "pipe", "inherit"],
  });
  const directory = await text(script.stdout);
  if (directory === "") throw new Error("failed to start PostgreSQL; install it with apt or brew");
  script.unref();
  (script.stdin as Socket).unref();
  return `postgresql://postgres@/postgres?host=${directory}`;
}

process.env.DATABASE_URL = await startPostgres();
const db = new Client(process.env.DATABASE_URL);
await db.connect();
await db.query(await readFile(new URL("../schema.sql", import.meta.url), "utf8"));
await db.end();

// This sets RSC_COORDINATOR and RSC_REDIS_URL. The servers end with this process.
const deployment = await Deployment.start();
await deployment.createStream(ORDER_EVENTS, "billing");

console.log("To use rsc, psql or another replica in a second terminal:");
for (const name of ["DATABASE_URL", "RSC_COORDINATOR", "RSC_REDIS_URL"]) {
  console.log(`  export ${name}='${process.env[name]}'`);
}
await import("./main.js");
