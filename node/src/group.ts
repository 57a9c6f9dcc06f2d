/// <reference lib="esnext.disposable" preserve="true" />

// crates/sidecar/src/child/group.rs is the other side.

import { ClosedError, ConfigError } from "./errors.js";
import { ClientLog } from "./log.js";
import { decode, type Delivery, encodeKey, type Key, type Message } from "./message.js";
import { checkOptions, checkText, GROUP_OPTIONS, type GroupOptions, Settings } from "./settings.js";
import { Sidecar } from "./sidecar.js";

/**
 * How one key is doing, as its consumers last reported it.
 *
 * The attempts, the error and the times are those of the key's oldest unfinished message.
 */
export interface KeyStatus {
  /**
   * `OK` means only that nothing is stuck: the key may have no messages, or only dead letters. `BEHIND` means
   * that the key's shard does not keep up. `UNKNOWN` does not mean `OK`.
   */
  state: "OK" | "FAILING" | "RUNNING" | "OVERDUE" | "DELAYED" | "HELD" | "BUSY" | "BEHIND" | "UNKNOWN";
  /** Why the state is `BEHIND` or `UNKNOWN`, for example because no consumer is running. */
  reason: string | null;
  /** If the state is `BEHIND`, the time from which the key's messages may not have started. */
  behindSince: Date | null;
  /** The number of unfinished messages. It is 0 if the state is `OK`, and `null` if `BEHIND` or `UNKNOWN`. */
  waiting: number | null;
  /** Whether there may be more messages than `waiting`. */
  isLowerBound: boolean;
  oldestPublishedAt: Date | null;
  /** The attempts that have started, including a running one. */
  attempts: number | null;
  lastError: string | null;
  /** It can be in the past while no handler is free. */
  nextAttemptAt: Date | null;
  /** Whether a skip of the key's backlog has not finished yet. */
  isSkippingBacklog: boolean;
}

export interface Retried {
  /** The number of messages that are due now, or as soon as their running attempt fails. */
  count: number;
  /** Why a message may have been missed, or why the retry has to wait. */
  warnings: string[];
}

export interface SkipOptions {
  /** Skips all of the key's unfinished messages, but none that is published after `skip` has returned. */
  backlog?: boolean;
  /** Keeps no dead letters, so the messages are lost. It requires `backlog` and a `reason`. */
  discard?: boolean;
  /**
   * Aborts the `signal` of the key's running handler, whose messages are then skipped whatever it returns. It
   * requires `backlog`. `skip` returns once the request is stored, and the signal follows about a second later.
   *
   * A batch that also has other keys, a request of the HTTP sidecar and a pulled message are not cancelled.
   */
  cancel?: boolean;
  /** The reason for the audit log. */
  reason?: string;
}

export interface Skipped {
  /**
   * The number of messages, without one whose running call has succeeded instead. For a backlog
   * whose dead letters are not counted yet, or that is discarded, it is the key's
   * {@link KeyStatus.waiting}, or `null` if they are not counted. They can then be many.
   */
  count: number | null;
  /** Whether the skip may cover more messages than `count`. */
  isLowerBound: boolean;
  /** Whether the key has moved past all of them. Otherwise the consumers go on in the background. */
  isFinished: boolean;
  /** Why a message may have been missed, or why the skip has to wait. */
  warnings: string[];
}

type Time = "behindSince" | "oldestPublishedAt" | "nextAttemptAt";
type EncodedStatus = Omit<KeyStatus, Time> & Record<Time, string | null>;

/**
 * Asks how one key of a consumer group is doing, and acts on it. It needs the `KEYS` role, but no Redis.
 *
 * It connects when it is first used, and keeps the process alive only while a call is pending. A request
 * that fails is repeated, also at the other coordinators. A repeated change covers no further messages, but
 * its count omits those that a lost reply had counted.
 *
 * Every call can throw `ConfigError`, `AuthenticationError`, or `RejectedError` if the group does not exist
 * or the coordinator refuses the request. After `CoordinatorError` or `SidecarError`, a change may have been
 * made.
 */
export class Group<T = unknown> implements AsyncDisposable {
  readonly stream: string;
  readonly group: string;
  readonly #options: GroupOptions;
  #session: Session | undefined;
  #isClosed = false;

  /** Does not connect. The first call checks the arguments, and reads the environment. */
  constructor(stream: string, group: string, options: GroupOptions = {}) {
    this.stream = stream;
    this.group = group;
    this.#options = { ...options };
  }

  /** Returns the status of a key. It is a few seconds old at most. */
  async keyStatus(key: Key): Promise<KeyStatus> {
    const status = await this.#call<EncodedStatus>(key, "status");
    const toDate = (time: string | null) => (time === null ? null : new Date(time));
    return {
      ...status,
      behindSince: toDate(status.behindSince),
      oldestPublishedAt: toDate(status.oldestPublishedAt),
      nextAttemptAt: toDate(status.nextAttemptAt),
    };
  }

  /** Makes the next attempt of the message that blocks a key due now. The key stays in order. */
  async retry(key: Key): Promise<Retried> {
    return this.#call(key, "retry");
  }

  /**
   * Dead-letters the message that blocks a key, or its backlog.
   *
   * Without `cancel`, a handler that is running finishes first.
   */
  async skip(key: Key, options: SkipOptions = {}): Promise<Skipped> {
    checkOptions(options, ["backlog", "discard", "cancel", "reason"]);
    const { backlog = false, discard = false, cancel = false, reason = "" } = options;
    if (typeof backlog !== "boolean") throw new TypeError("backlog must be a boolean");
    if (typeof discard !== "boolean") throw new TypeError("discard must be a boolean");
    if (typeof cancel !== "boolean") throw new TypeError("cancel must be a boolean");
    return this.#call(key, { skip: { backlog, discard, cancel, reason: checkText("reason", reason) } });
  }

  /**
   * Returns up to `limit` (100) of a key's dead letters, oldest first.
   *
   * Each has its original ID, `publishedAt` and content, its `deliveryCount` and its `lastError`. The fields
   * of one that exceeds 4 MiB are cut short.
   */
  async deadLetters(key: Key, options: { limit?: number } = {}): Promise<Message<T>[]> {
    checkOptions(options, ["limit"]);
    const { limit = 100 } = options;
    if (!Number.isSafeInteger(limit) || limit < 1) throw new ConfigError("limit must be a positive integer");
    const deliveries = await this.#call<Delivery[]>(key, { deadLetters: { limit } });
    return deliveries.map((delivery) => decode<T>(delivery, new AbortController()));
  }

  /**
   * Publishes a key's dead letters again, for this group only, and returns their number.
   *
   * They keep their order, but follow any newer messages of the key.
   */
  async redrive(key: Key): Promise<number> {
    return this.#call(key, "redrive");
  }

  /** Rejects new calls, and waits for the pending ones. */
  async close(): Promise<void> {
    this.#isClosed = true;
    await this.#session?.close();
    this.#session = undefined;
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  /** Replaces a session that has failed to start or has lost its sidecar. */
  #call<Result>(key: Key, operation: string | object): Promise<Result> {
    if (this.#isClosed) throw new ClosedError("the group client is closed");
    const encodedKey = encodeKey(key);
    if (typeof encodedKey === "string") checkText("key", encodedKey);
    if (!this.#session || this.#session.isBroken()) {
      const settings = new Settings(this.stream, this.#options, GROUP_OPTIONS);
      const log = new ClientLog(this.#options.logger, this.stream);
      this.#session = new Session(checkText("group", this.group), settings, log);
    }
    const jsonKey = typeof encodedKey === "string" ? encodedKey : { base64: encodedKey.toString("base64") };
    return this.#session.call({ key: jsonKey, operation });
  }
}

/** A group client in the sidecar. */
class Session {
  readonly #log: ClientLog;
  readonly #sidecar: Sidecar;
  readonly #id: number;
  readonly #opened: Promise<void>;
  readonly #pending = new Set<Promise<unknown>>();
  #closed: Promise<void> | undefined;

  constructor(group: string, settings: Settings, log: ClientLog) {
    this.#log = log;
    this.#sidecar = Sidecar.acquire(log);
    this.#id = this.#sidecar.nextId();
    this.#opened = this.#sidecar
      .request<void>("openGroup", { id: this.#id, group, settings })
      .catch((error: unknown) => {
        void this.close();
        throw error;
      });
  }

  isBroken(): boolean {
    return this.#closed !== undefined || this.#sidecar.error !== undefined;
  }

  call<Result>(request: object): Promise<Result> {
    const reply = this.#opened.then(() =>
      this.#sidecar.request<Result>("key", { id: this.#sidecar.nextId(), client: this.#id, ...request }),
    );
    this.#pending.add(reply);
    return reply.finally(() => this.#pending.delete(reply));
  }

  close(): Promise<void> {
    return (this.#closed ??= Promise.allSettled(this.#pending).then(async () => {
      this.#sidecar.send("stop", { client: this.#id });
      await this.#sidecar.release(this.#log);
    }));
  }
}
