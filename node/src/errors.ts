// An argument of the wrong type causes the built-in `TypeError`.

import type { Published } from "./producer.js";
import { type Duration, parseDuration } from "./types.js";

/** The base class of the errors that this package throws. */
export class RscError extends Error {
  constructor(message?: string, options?: { cause?: unknown }) {
    super(message, options);
    Object.defineProperty(this, "name", { value: new.target.name, writable: true, configurable: true });
  }
}

/** An option is unknown or out of range, or a name, URL or file is invalid. */
export class ConfigError extends RscError {}

/** A server cannot be reached, lacks the stream or group, or Redis rejects the settings. */
export class StartError extends RscError {}

/** The coordinator rejected the client or its request, for example for an unknown stream. */
export class RejectedError extends RscError {}

/** The coordinator rejected the credentials. */
export class AuthenticationError extends RejectedError {}

/** No coordinator could answer a `Group`, or its user has reached the rate limit. A later call may succeed. */
export class CoordinatorError extends RscError {}

/** The consumer has already run, or the `Group` is closed. */
export class ClosedError extends RscError {}

/** The `rsc` child process could not be started, or has died. */
export class SidecarError extends RscError {}

/** The reason of a handler's `signal` if the shard was lost, or its drain timed out. */
export class ShardLostError extends RscError {}

/** A message's data or one of its fields is missing or has the wrong format. */
export class DecodeError extends RscError {}

/** Publishing failed. */
export class PublishError extends RscError {
  /** Whether a retry may succeed without operator intervention. */
  isRetryable = false;
  /** Whether a retry could create a duplicate. */
  mayBePublished = false;
}

/** The outcome is unknown, so the message may have been published. */
export class IndeterminateError extends PublishError {
  override isRetryable = true;
  override mayBePublished = true;
}

/** Redis is unreachable. The message was not written. */
export class UnavailableError extends PublishError {
  override isRetryable = true;
}

/** The routing has expired or is denied, or the message's shard does not exist. */
export class RoutingError extends PublishError {}

/** The stream's backlog is too large, or Redis has reached `maxmemory`. The message was not written. */
export class OutOfMemoryError extends PublishError {}

/** The message is too large or empty, or uses a reserved field name. */
export class InvalidMessageError extends PublishError {}

/** The producer is closed. The message was not sent. */
export class ProducerClosedError extends PublishError {}

/** At least one message of a batch failed. */
export class BatchPublishError extends PublishError {
  /** The result of each message, in the order of the batch. */
  readonly results: readonly (Published | PublishError)[];

  constructor(results: readonly (Published | PublishError)[]) {
    const failed = results.filter((result) => result instanceof PublishError);
    super(`${failed.length} of ${results.length} messages failed: ${failed[0]?.message}`, {
      cause: failed[0],
    });
    this.results = results;
    this.isRetryable = failed.every((error) => error.isRetryable);
    this.mayBePublished = failed.length < results.length || failed.some((error) => error.mayBePublished);
  }
}

/**
 * Thrown by a handler for a failure that no retry can fix.
 *
 * The message is dead-lettered immediately, also if this error is the `cause` of the thrown one.
 */
export class Permanent extends Error {
  override name = "Permanent";
}

/**
 * Thrown by a handler to have the message delivered again after `delay`, without counting a delivery.
 *
 * Later messages with the same key wait, and the handler is free for other keys. The shard's next
 * owner delivers the message immediately.
 */
export class Declined extends Error {
  override name = "Declined";
  readonly delayMs: number;

  constructor(delay: Duration = "100ms") {
    super("the handler declined the message");
    const delayMs = parseDuration(delay);
    if (delayMs === undefined) throw new ConfigError('delay: expected a duration with a unit, such as "2s"');
    this.delayMs = delayMs;
  }
}
