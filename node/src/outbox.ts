// Joins the frames for the child into few writes, because a system call costs more than a quick handler.

import type { Socket } from "node:net";
import { performance } from "node:perf_hooks";
import { setImmediate } from "node:timers";

import { doneFrames } from "./frames.js";

/** For how long after a write successes are collected. A handler that blocks the event loop delays them further. */
const COLLECT_MS = 1;
/** A test runner's fake timers replace the one in `process`. */
const { nextTick } = process;

/** Writes frames in the order in which it gets them. */
export class Outbox {
  readonly #socket: Socket | undefined;
  /** The calls that have succeeded. */
  readonly #collected: number[] = [];
  #writtenAt = -Infinity;

  constructor(socket: Socket | undefined) {
    this.#socket = socket;
  }

  /** Writes the collected successes and `parts` in this tick, which is before another handler starts. */
  send(...parts: Uint8Array[]): void {
    if (this.#collected.length > 0) parts.unshift(doneFrames(this.#collected.splice(0)));
    const socket = this.#socket;
    if (!socket?.writable || parts.length === 0) return;
    if (!socket.writableCorked) {
      socket.cork();
      nextTick(() => {
        socket.uncork();
        this.#writtenAt = performance.now();
      });
    }
    for (const part of parts) socket.write(part);
  }

  /** Writes the success of a call at the latest after this turn of the event loop. A crash in that turn loses it. */
  collect(call: number): void {
    this.#collected.push(call);
    if (performance.now() - this.#writtenAt >= COLLECT_MS) this.send();
    else if (this.#collected.length === 1) setImmediate(() => this.send());
  }
}
