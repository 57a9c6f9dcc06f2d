// Stops consumers on SIGINT and SIGTERM.

import { constants } from "node:os";

const SIGNALS = ["SIGINT", "SIGTERM"] as const;
/** Signals within this time count as one, because `npm start` repeats the one that a terminal sends. */
const DEBOUNCE_MS = 100;

/** The function that stops each running consumer, and when a signal has called it. */
const consumers = new Map<() => void, number | undefined>();

function onSignal(signal: (typeof SIGNALS)[number]): void {
  const now = performance.now();
  const isRepeated = [...consumers.values()].every((time) => time !== undefined && now - time > DEBOUNCE_MS);
  if (isRepeated) process.exit(128 + constants.signals[signal]);
  for (const [stop, signalledAt] of consumers) {
    consumers.set(stop, signalledAt ?? now);
    stop();
  }
}

/** Calls `stop` at the first signal, and exits at the second. Returns a function that undoes this. */
export function stopOnSignals(stop: () => void): () => void {
  if (consumers.size === 0) SIGNALS.forEach((signal) => process.on(signal, onSignal));
  consumers.set(stop, undefined);
  return () => {
    consumers.delete(stop);
    if (consumers.size === 0) SIGNALS.forEach((signal) => process.off(signal, onSignal));
  };
}
