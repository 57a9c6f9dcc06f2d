// Joins the lines for the child into few writes, because a system call costs more than a quick handler.

import type { Socket } from "node:net";
import { performance } from "node:perf_hooks";
import { setImmediate } from "node:timers";

/** For how long after a write lines are collected. A handler that blocks the event loop delays them further. */
const COLLECT_MS = 1;
/** A test runner's fake timers replace the one in `process`. */
const { nextTick } = process;

/** Writes lines in the order in which it gets them. Each must end with a newline. */
export class Outbox {
  readonly #socket: Socket | undefined;
  #collected = "";
  #writtenAt = -Infinity;

  constructor(socket: Socket | undefined) {
    this.#socket = socket;
  }

  /** Writes `line` and the collected lines in this tick, which is before another handler starts. */
  send(line: string): void {
    const lines = this.#collected + line;
    this.#collected = "";
    const socket = this.#socket;
    if (!socket?.writable || lines === "") return;
    if (!socket.writableCorked) {
      socket.cork();
      nextTick(() => {
        socket.uncork();
        this.#writtenAt = performance.now();
      });
    }
    socket.write(lines);
  }

  /** Writes `line` at the latest after this turn of the event loop. A crash in that turn loses it. */
  collect(line: string): void {
    if (performance.now() - this.#writtenAt >= COLLECT_MS) return this.send(line);
    if (this.#collected === "") setImmediate(() => this.send(""));
    this.#collected += line;
  }
}
