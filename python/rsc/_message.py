"""What handlers, callbacks and `receive` get."""

import asyncio
import contextlib
import json
import threading
import traceback
from dataclasses import dataclass
from typing import Any, Self

from . import _checks as check
from . import _native
from .errors import Declined, DecodeError, ForkError, Permanent, ShardLostError


@dataclass(frozen=True, slots=True)
class Shard:
    """The argument of a rebalance callback."""

    index: int
    stream_key: str
    fencing_token: int | None
    member_id: str


class Message:
    """A stream entry. Its `repr` omits the fields, which may be sensitive."""

    __slots__ = ("_fields", "_raw")

    def __init__(self, raw: _native.Message) -> None:
        self._raw = raw
        self._fields: dict[str, bytes] | None = None

    @property
    def id(self) -> str:
        """The entry ID, such as `1796000000000-0`. It is unique within the shard."""
        return self._raw.id()

    @property
    def key(self) -> bytes | None:
        """The partition key, if the producer stored it."""
        return self._raw.key()

    @property
    def fields(self) -> dict[str, bytes]:
        """The fields, without the envelope. If a name is repeated, the last value wins."""
        if self._fields is None:
            self._fields = self._raw.fields()
        return self._fields

    @property
    def shard(self) -> int:
        """The shard index."""
        return self._raw.shard()

    @property
    def stream_key(self) -> str:
        """The shard's stream key, such as `orders:3`."""
        return self._raw.stream_key()

    @property
    def member_id(self) -> str:
        """The ID of the member that received the message."""
        return self._raw.member_id()

    @property
    def delivery_count(self) -> int:
        """The number of deliveries, including this one. It is exact with `max_deliveries`."""
        return self._raw.delivery_count()

    @property
    def last_error(self) -> str | None:
        """The error of the previous attempt, if that failed in this consumer."""
        return self._raw.last_error()

    @property
    def traceparent(self) -> str | None:
        """The W3C `traceparent` that the producer stored."""
        return self._raw.trace_context()[0]

    @property
    def tracestate(self) -> str | None:
        """The W3C `tracestate` that the producer stored."""
        return self._raw.trace_context()[1]

    @property
    def fencing_token(self) -> int | None:
        """Never falls for a key of an ordered stream, and is lower for the key's former owners.

        Store it in the key's row, and update that row only `WHERE token <= :token`.
        """
        return self._raw.fencing_token()

    @property
    def is_current(self) -> bool:
        """False once the shard is lost, its drain has timed out or the handler has timed out.

        The message is then delivered again, whatever the handler returns.
        """
        return self._raw.is_current()

    @property
    def lease_remaining(self) -> float:
        """Seconds left on the lease. Heartbeats renew it, so this is not a handler deadline."""
        return self._raw.lease_remaining()

    def text(self, name: str) -> str:
        """Returns a field as text, or raises `DecodeError`."""
        try:
            return self._field(name).decode()
        except UnicodeDecodeError as error:
            raise self._malformed(name, error) from error

    def json(self, name: str) -> Any:
        """Parses a field as JSON, or raises `DecodeError`."""
        value = self._field(name)
        try:
            return json.loads(value)
        except (ValueError, RecursionError) as error:
            raise self._malformed(name, error) from error

    def _field(self, name: str) -> bytes:
        if (value := self.fields.get(name)) is None:
            check.instance("name", name, str)
            raise DecodeError(f"message {self.id} in {self.stream_key} has no field {name!r}")
        return value

    def _malformed(self, name: str, cause: Exception) -> DecodeError:
        place = f"field {name!r} of message {self.id} in {self.stream_key}"
        return DecodeError(f"failed to decode {place}: {cause}")

    def __repr__(self) -> str:
        return f"<rsc.{type(self).__name__} {self.id} in {self.stream_key}>"


class Delivery(Message):
    """A message from `receive`. Its key and a handoff of its shard wait until it is settled.

    Call `ack`, `fail` or `release` once, from any thread. None of them blocks. Alternatively, use a
    `with` block, which settles the delivery like a handler call. If an unsettled delivery is
    garbage collected, that counts as a failure.
    """

    __slots__ = ("__weakref__", "_batch", "_is_settled", "_owner")

    def __init__(self, batch: _native.Batch, owner: int) -> None:
        super().__init__(batch.messages()[0])
        self._batch = batch
        self._is_settled = False
        self._owner = owner

    def ack(self) -> None:
        """Marks the message as processed. The acknowledgement is sent in the background.

        Raises:
            ShardLostError: The message is no longer current, and is delivered again.
        """
        if not self._take().ack():
            reason = f"the consumer no longer owns {self.stream_key}"
            raise ShardLostError(f"message {self.id} was not acknowledged: {reason}")

    def fail(self, error: BaseException | str) -> None:
        """Has the message retried or dead-lettered, as if a handler had raised `error`."""
        if not isinstance(error, BaseException | str):
            raise check.wrong_type("error", "an exception or str", error)
        fail(self._take(), error)

    def release(self) -> None:
        """Puts the message back without counting the delivery."""
        self._take().release()

    def _take(self) -> _native.Batch:
        if self._is_settled:
            raise RuntimeError(f"message {self.id} in {self.stream_key} is already settled")
        self._is_settled = True
        return self._batch

    def __enter__(self) -> Self:
        self._owner = caller()
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if self._is_settled:
            return
        with contextlib.suppress(ForkError):
            if error is None:
                self._take().ack()
            elif isinstance(error, Exception):
                self.fail(error)
            else:
                self._take().cancel()


def caller() -> int:
    """Identifies the current task, or else the current thread."""
    with contextlib.suppress(RuntimeError):
        return id(asyncio.current_task())
    return threading.get_ident()


def _leaves(error: BaseException) -> list[BaseException]:
    """Unwraps the exception groups that a `TaskGroup` raises."""
    if isinstance(error, BaseExceptionGroup):
        return [leaf for inner in error.exceptions for leaf in _leaves(inner)]
    return [error]


def describe(error: BaseException | str) -> str:
    """Formats an error for logs and dead letters, as valid UTF-8."""
    if isinstance(error, BaseExceptionGroup):
        return "; ".join(map(describe, _leaves(error)))
    if isinstance(error, BaseException):
        chain = [error] if error.__cause__ is None else [error, error.__cause__]
        texts = ("".join(traceback.format_exception_only(link)).strip() for link in chain)
        error = "; caused by ".join(texts)
    return error.encode(errors="backslashreplace").decode()


def fail(batch: _native.Batch, error: BaseException | str) -> None:
    causes = [error] if isinstance(error, str) else _leaves(error)
    declined = [cause for cause in causes if isinstance(cause, Declined)]
    if len(declined) == len(causes):
        delays = [cause.delay for cause in declined if cause.delay is not None]
        batch.decline(max(delays, default=None))
    else:
        batch.fail(describe(error), any(isinstance(cause, Permanent) for cause in causes))
