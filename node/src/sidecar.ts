// Runs `rsc sidecar --child`, which all clients of this process share (ADR 0022).
// docs/internals/child-process.md describes its descriptors, and the frames in both directions.

import { type ChildProcess, spawn } from "node:child_process";
import type { Socket } from "node:net";
import { setImmediate } from "node:timers";
import { setImmediate as nextTurn } from "node:timers/promises";

import { findProgram } from "./binary.js";
import * as errors from "./errors.js";
import { doneFrames, type Failure, type Frame, FrameSplitter, jsonFrame, Kind } from "./frames.js";
import { type ClientLog, parseLine, route } from "./log.js";
import type { Delivery, SignalSource } from "./message.js";
import { Outbox } from "./outbox.js";
import { CAN_HOLD_WILLS, checkRuntime } from "./runtime.js";
import type { Health } from "./types.js";

/** The child gets the former with each client instead. systemd sets the latter for the descriptors of this process. */
const WITHHELD_VARIABLE = /^(RSC|LISTEN)_/;
const STANDARD_ERROR = 2;

export type Outcome = "done" | { failed: string } | { permanent: string } | { declined: number };

/** Handles the messages of one call. It never rejects. */
export type Receiver = (
  sidecar: Sidecar,
  deliveries: Delivery[],
  call: SignalSource,
) => Outcome | Promise<Outcome>;

type Event =
  | { type: "reply"; id: number; value: unknown; failure: Failure | null }
  | { type: "abort"; call: number; cause: keyof typeof ABORT_ERRORS; reason: string };

/** Creates the `reason` of a handler's signal, for each cause of an abort. */
const ABORT_ERRORS = {
  timeout: (reason: string) => new DOMException(reason, "TimeoutError"),
  request: (reason: string) => new DOMException(reason, "AbortError"),
  lease: (reason: string) => new errors.ShardLostError(reason),
};

/** One call of a handler. It creates its signal on demand, because that costs more than a quick handler. */
class Call {
  hasStarted = false;
  #controller: AbortController | undefined;

  /** It is already aborted if it is first read after {@link abort}. */
  get signal(): AbortSignal {
    this.#controller ??= new AbortController();
    return this.#controller.signal;
  }

  get isAborted(): boolean {
    return this.#controller?.signal.aborted ?? false;
  }

  abort(reason: Error): void {
    this.#controller ??= new AbortController();
    this.#controller.abort(reason);
  }
}

interface Request {
  resolve(value: unknown): void;
  reject(error: Error): void;
  /** Set for the request that runs a consumer. */
  receiver?: Receiver;
}

export class Sidecar {
  static #shared: Sidecar | undefined;

  /** Returns the running sidecar, or starts one. Each call needs a {@link release}. */
  static acquire(log: ClientLog): Sidecar {
    const sidecar = (Sidecar.#shared ??= new Sidecar());
    sidecar.#clients += 1;
    sidecar.#logs.add(log);
    return sidecar;
  }

  /** Set once the child has ended. */
  error: errors.SidecarError | undefined;
  readonly #child: ChildProcess;
  readonly #socket: Socket | undefined;
  readonly #outbox: Outbox;
  readonly #stderr: Socket | undefined;
  /** Closing it executes the wills of a dead child. Reading it would too, and so would a failed write. */
  readonly #wills: Socket | undefined;
  readonly #closed: Promise<void>;
  readonly #requests = new Map<number, Request>();
  readonly #calls = new Map<number, Call>();
  readonly #logs = new Set<ClientLog>();
  #clients = 0;
  #lastId = 0;
  #isKeptAlive = true;

  private constructor() {
    checkRuntime();
    const program = findProgram();
    const child = spawnChild(program);
    this.#child = child;
    // None of them exists if the process has run out of files.
    this.#socket = (child.stdio?.[3] ?? undefined) as Socket | undefined;
    this.#outbox = new Outbox(this.#socket);
    this.#stderr = (child.stderr ?? undefined) as Socket | undefined;
    this.#wills = (child.stdin ?? undefined) as Socket | undefined;
    // Node would close `stdin` as soon as the child exits, while handlers may still be running.
    if (this.#wills) this.#child.stdin = null;
    this.#wills?.unref();
    const splitter = new FrameSplitter((frame) => this.#dispatch(frame));
    this.#socket?.on("data", (chunk: Buffer) => splitter.add(chunk));
    // The child's exit reports the cause.
    this.#socket?.on("error", () => {});
    readLines(this.#stderr, (line) => route(parseLine(line), [...this.#logs]));
    this.#closed = new Promise<errors.SidecarError>((resolve) => {
      child.on("error", (cause) => {
        resolve(new errors.SidecarError(`failed to start ${program}: ${cause.message}`, { cause }));
      });
      child.on("close", (code, signal) => {
        resolve(new errors.SidecarError(`the rsc child process ended with ${signal ?? `exit code ${code}`}`));
      });
    }).then((error) => this.#fail(error));
    const { version } = require("../package.json") as { version: string };
    const hello = { id: this.nextId(), name: "Node", version };
    const greeting = Buffer.from(`${JSON.stringify({ hello })}\n`);
    this.requestWithFrame(hello.id, [greeting]).catch((error) => this.#fail(error));
  }

  /** Returns the ID for a request. A client has that of the request that opens it. */
  nextId(): number {
    return ++this.#lastId;
  }

  /** Sends a request, which keeps the process alive until its reply. */
  async request<T>(
    type: string,
    body: { id: number } & Record<string, unknown>,
    receiver?: Receiver,
  ): Promise<T> {
    return this.requestWithFrame(body.id, [jsonFrame({ [type]: body })], receiver);
  }

  /** Like {@link request}, with the parts of a frame. */
  requestWithFrame<T>(id: number, parts: Uint8Array[], receiver?: Receiver): Promise<T> {
    return new Promise<unknown>((resolve, reject) => {
      if (this.error) return reject(this.error);
      this.#outbox.send(...parts);
      this.#requests.set(id, { resolve, reject, receiver });
      if (this.#requests.size === 1) this.#keepAlive(true);
    }) as Promise<T>;
  }

  /** Sends a JSON frame, together with the others of this tick. The callers limit how many are unanswered. */
  send(type: string, body: object): void {
    this.#outbox.send(jsonFrame({ [type]: body }));
  }

  async health(client: number): Promise<Health> {
    const reason = await this.request<string | null>("health", { id: this.nextId(), client }).catch(String);
    return { isReady: reason === null, notReadyReason: reason };
  }

  metrics(): Promise<string> {
    return this.request("metrics", { id: this.nextId() });
  }

  /** Gives up one {@link acquire}. After the last one, it waits for the child to exit. */
  async release(log: ClientLog): Promise<void> {
    this.#clients -= 1;
    if (this.#closeIfUnused()) return this.#closed;
    // The child has written a consumer's last lines before its reply. A whole turn of the loop reads them.
    await nextTurn();
    await nextTurn();
    // The last client's log also gets the lines about a handler that outlasts it.
    if (this.#clients > 0) this.#logs.delete(log);
  }

  /** The child takes `close` for the end of all handlers, so this waits for them. */
  #closeIfUnused(): boolean {
    if (this.#calls.size > 0) return false;
    if (this.error) this.#wills?.destroy();
    if (this.#clients > 0) return false;
    if (Sidecar.#shared === this) Sidecar.#shared = undefined;
    this.#keepAlive(true);
    this.send("close", {});
    return true;
  }

  #keepAlive(isNeeded: boolean): void {
    // Bun counts the calls of `ref`.
    if (isNeeded === this.#isKeptAlive) return;
    this.#isKeptAlive = isNeeded;
    for (const handle of [this.#child, this.#socket, this.#stderr]) {
      if (isNeeded) handle?.ref?.();
      else handle?.unref?.();
    }
  }

  #fail(error: errors.SidecarError): void {
    if (this.error) return;
    this.error = error;
    if (this.#clients > 0) {
      const fields = { error: error.message, err: error };
      route({ level: "error", message: "the rsc child process has failed", fields }, [...this.#logs]);
    }
    if (Sidecar.#shared === this) Sidecar.#shared = undefined;
    for (const call of this.#calls.values()) call.abort(error);
    for (const request of this.#requests.values()) request.reject(error);
    this.#requests.clear();
    this.#closeIfUnused();
  }

  #dispatch(frame: Frame): void {
    switch (frame.kind) {
      case Kind.call: {
        const id = frame.i64();
        const client = frame.i64();
        // Node asks for no pings, so `startBy` has no meaning.
        frame.i64();
        return this.#call(id, frame.deliveries(), this.#requests.get(client)?.receiver);
      }
      case Kind.published:
        return this.#takeRequest(frame.i64())?.resolve(frame.publishReply());
      case Kind.deadLetters:
        return this.#takeRequest(frame.i64())?.resolve(frame.deliveries());
      case Kind.json:
        return this.#dispatchEvent(frame.json() as Event);
    }
  }

  #takeRequest(id: number): Request | undefined {
    const request = this.#requests.get(id);
    this.#requests.delete(id);
    if (this.#requests.size === 0 && this.#clients > 0) this.#keepAlive(false);
    return request;
  }

  #dispatchEvent(event: Event): void {
    switch (event.type) {
      case "reply": {
        const request = this.#takeRequest(event.id);
        return event.failure ? request?.reject(toError(event.failure)) : request?.resolve(event.value);
      }
      case "abort": {
        const call = this.#calls.get(event.call);
        if (!call) return;
        // A call that has not started is declined instead, so that it does not count as a failure.
        if (call.hasStarted) this.send("aborted", { call: event.call });
        call.abort(ABORT_ERRORS[event.cause](event.reason));
      }
    }
  }

  #call(id: number, deliveries: Delivery[], receiver: Receiver | undefined): void {
    const call = new Call();
    this.#calls.set(id, call);
    // After a blocked event loop, the call's abort may be among the frames that have yet to be read.
    setImmediate(async () => {
      call.hasStarted = true;
      const outcome = receiver && !call.isAborted ? await receiver(this, deliveries, call) : { declined: 0 };
      this.#calls.delete(id);
      // A crash counts against each call whose end the child has not read. Only a first attempt can afford that.
      if (outcome !== "done") this.send("ended", { call: id, outcome });
      else if (deliveries.every(isFirstAttempt)) this.#outbox.collect(id);
      else this.#outbox.send(doneFrames([id]));
      this.#closeIfUnused();
    });
  }
}

function isFirstAttempt({ deliveryCount }: Delivery): boolean {
  return deliveryCount === 1;
}

function spawnChild(program: string): ChildProcess {
  const variables = Object.entries(process.env).filter(([name]) => !WITHHELD_VARIABLE.test(name));
  const wills = CAN_HOLD_WILLS ? "pipe" : "ignore";
  return spawn(program, ["sidecar", "--child"], {
    // `LISTEN_FDS` tells the child that it has inherited descriptor 3.
    env: { ...Object.fromEntries(variables), LISTEN_FDS: "1" },
    // After the wills come the log for when this process has ended, the normal log, and the requests.
    stdio: [wills, STANDARD_ERROR, "pipe", "pipe"],
  });
}

function readLines(socket: Socket | undefined, onLine: (line: string) => void): void {
  let partialLine = "";
  socket?.setEncoding("utf8");
  socket?.on("data", (chunk: string) => {
    const lines = chunk.split("\n");
    lines[0] = partialLine + lines[0];
    partialLine = lines.pop()!;
    for (const line of lines) onLine(line);
  });
  // The child's exit reports the cause.
  socket?.on("error", () => {});
}

export function toError({ class: name, message, isRetryable }: Failure): Error {
  const classes = errors as unknown as Record<string, typeof errors.RscError | undefined>;
  const error = new (classes[name] ?? errors.RscError)(message);
  if (error instanceof errors.PublishError) error.isRetryable = isRetryable;
  return error;
}
