// Stops consumers on SIGINT and SIGTERM. Listening to a signal keeps it from ending the process, so this
// module ends the process after the drain, unless the application listens too.

import { Server } from "node:net";
import { constants } from "node:os";
import { setTimeout } from "node:timers";

import type { ClientLog } from "./log.js";

const SIGNALS = ["SIGINT", "SIGTERM"] as const;
/** Signals within this time count as one, because `npm start` repeats the one that a terminal sends. */
const DEBOUNCE_MS = 100;
/** How long the code after `run` may take. With the drain's 20 s, it fits into Kubernetes' 30 s. */
const CLEANUP_MS = 5_000;

/** The function that stops each running consumer, and when a signal has called it. */
const consumers = new Map<() => void, number | undefined>();
/** Whether a signal has arrived that would have ended the process without this module. */
let mustEndProcess = false;

/** The open producers, whose pending messages are published before this module ends the process. */
export const closedBeforeExit = new Set<{ close(): Promise<void> }>();

function onSignal(signal: NodeJS.Signals): void {
  const now = performance.now();
  const isRepeated = [...consumers.values()].every((time) => time !== undefined && now - time > DEBOUNCE_MS);
  if (isRepeated) process.exit(128 + constants.signals[signal]);
  // A repetition would miss the application's listener if that was added with `once`.
  if (!isDraining()) mustEndProcess = !isHandledByApplication(signal);
  for (const [stop, signalledAt] of consumers) {
    consumers.set(stop, signalledAt ?? now);
    stop();
  }
}

function isDraining(): boolean {
  return [...consumers.values()].some((signalledAt) => signalledAt !== undefined);
}

function isHandledByApplication(signal: NodeJS.Signals): boolean {
  // Many libraries use the package signal-exit, whose listeners leave the exit to any other listener. Its
  // versions 3 and 4 publish their number for this purpose.
  type Counters = Record<string | symbol, { count?: number } | undefined>;
  const version3 = (process as unknown as Counters).__signal_exit_emitter__?.count ?? 0;
  const version4 = (globalThis as unknown as Counters)[Symbol.for("signal-exit emitter")]?.count ?? 0;
  return process.listenerCount(signal) > 1 + version3 + version4;
}

/**
 * Lets the process end as soon as it has nothing to do but listen, and ends it after `CLEANUP_MS`.
 *
 * Nothing tells when the code after `run` has finished, so an immediate exit would cut its cleanup short. The
 * time limit is for what never ends by itself, such as a database pool or a handler that outlasts the drain.
 */
function exitAfterCleanup(log: ClientLog): void {
  // Node has no documented list of its servers. Without this one, the process ends with the timer.
  const handles = (process as { _getActiveHandles?(): unknown[] })._getActiveHandles?.() ?? [];
  for (const handle of handles) if (handle instanceof Server) handle.unref();
  // The servers of a cluster's worker listen through this channel.
  process.channel?.unref?.();
  const exit = async () => {
    const message =
      "ending the process before its work has ended; to end it yourself, listen to SIGTERM and SIGINT";
    log.write({ level: "warn", message, fields: { waited_ms: CLEANUP_MS } });
    await Promise.allSettled([...closedBeforeExit].map((producer) => producer.close()));
    process.exit();
  };
  setTimeout(exit, CLEANUP_MS).unref();
}

/** Calls `stop` at the first signal, and exits at the second. Returns the function to call after the drain. */
export function stopOnSignals(stop: () => void, log: ClientLog): () => void {
  // This listener goes first, because one that was added with `once` is gone when it has run.
  if (consumers.size === 0) SIGNALS.forEach((signal) => process.prependListener(signal, onSignal));
  consumers.set(stop, undefined);
  return () => {
    consumers.delete(stop);
    if (consumers.size === 0) SIGNALS.forEach((signal) => process.off(signal, onSignal));
    if (mustEndProcess && !isDraining()) {
      mustEndProcess = false;
      exitAfterCleanup(log);
    }
  };
}
