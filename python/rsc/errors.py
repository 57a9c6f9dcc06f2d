"""Exceptions. An argument of the wrong type raises the built-in `TypeError`."""

import math
from collections.abc import Sequence
from datetime import timedelta
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ._producer import Published


class Error(Exception):
    """The base class of the errors that this package raises."""


class ConfigError(Error, ValueError):
    """An argument is out of range, or a name, URL or file is invalid."""


class StartError(Error):
    """Redis rejects the settings, such as the password or mode, or lacks a required command.

    `rsc.testing` raises it for a server that does not start.
    """


class RejectedError(Error):
    """The coordinator rejected the client or its request, for example for an unknown stream."""


class AuthenticationError(RejectedError):
    """The coordinator rejected the credentials."""


class CoordinatorError(Error):
    """No coordinator could answer a `Group`, or its user has reached the rate limit.

    The call may succeed later. If it was a change, that may have been made.
    """


class ClosedError(Error):
    """The client has been stopped or closed."""


class ForkError(Error, RuntimeError):
    """A forked child used a consumer, a message or an unfinished call of its parent.

    A pickled copy of a message raises it too, for what only the consumer knows.
    """


class ShardLostError(Error):
    """An acknowledgement was rejected because the shard was lost. The message is redelivered."""


class DecodeError(Error, ValueError):
    """A message's data or one of its fields is missing or has the wrong format."""


class PublishError(Error):
    """Publishing failed."""

    is_retryable: bool = False
    """Whether a retry may succeed without operator intervention."""
    may_be_published: bool = False
    """Whether a retry could create a duplicate."""


class IndeterminateError(PublishError):
    """Resending did not reveal the outcome, so the message may have been published."""

    may_be_published = True


class UnavailableError(PublishError):
    """Redis is unreachable. The message was not written."""


class RoutingError(PublishError):
    """The routing has expired or is denied, or the message's shard does not exist."""


class OutOfMemoryError(PublishError):
    """The stream's backlog is too large, or Redis is full. The message was not written."""


class InvalidMessageError(PublishError, ValueError):
    """The message is too large or empty, uses a reserved field name or has invalid JSON."""


class ProducerClosedError(PublishError, ClosedError):
    """The producer is closed. The message was not sent."""


class BatchPublishError(PublishError):
    """At least one message of a batch failed."""

    results: Sequence["Published | PublishError"] = ()
    """The result of each message, in the order of the batch."""


class Permanent(Exception):
    """Raised by a handler for a failure that no retry can fix.

    The message is dead-lettered immediately, also if this exception is the cause or the context of
    the one that the handler raises.
    """


class Declined(Exception):
    """Raised by a handler to have the message delivered again without counting a delivery.

    Later messages with the same key wait, and the handler is free for other keys. The delay does
    not hold up a handoff or a shutdown. The shard's next owner delivers the message immediately.

    Args:
        delay: Seconds or a `timedelta` until the next delivery (0.1 s). A `str` in its place is the
            exception's message.
    """

    _seconds: float | None = None

    def __init__(self, delay: float | timedelta | str | None = None) -> None:
        super().__init__(*[] if delay is None else [delay])
        if isinstance(delay, timedelta):
            delay = delay.total_seconds()
        if isinstance(delay, int | float):
            if math.isnan(delay):
                raise ConfigError("delay must not be NaN")
            self._seconds = max(float(delay), 0.0)

    @property
    def delay(self) -> float | None:
        """The delay in seconds, or `None` for the default."""
        return self._seconds
