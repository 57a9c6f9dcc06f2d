"""What handlers, callbacks and `receive` get."""

import asyncio
import contextlib
import copyreg
import functools
import itertools
import logging
import re
import threading
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from types import FrameType, TracebackType
from typing import Any, Literal, Self, SupportsIndex, overload

from . import _bridge, _json, _native, _tracing
from . import _checks as check
from ._checks import Duration
from ._fields import (
    DATA_FIELD,
    NO_DATA,
    RESERVED_NAMES,
    Fields,
    Key,
    decode_text,
    encode_content,
    encode_key,
)
from .errors import (
    ConfigError,
    Declined,
    DecodeError,
    ForkError,
    InvalidMessageError,
    Permanent,
    ShardLostError,
)

type Outcome = Literal["ack", "rejected", "fail", "release"]

_sequence = itertools.count()

_EPOCH = datetime.fromtimestamp(0, UTC)
_MILLISECOND = timedelta(milliseconds=1)
_ENTRY_ID = re.compile(r"([0-9]+)-[0-9]+")
# A `datetime` can hold every time with this many digits of milliseconds.
_MAX_TIME_DIGITS = 14


@dataclass(frozen=True, slots=True)
class Shard:
    """The argument of a rebalance callback."""

    index: int
    stream_key: str
    fencing_token: int | None
    member_id: str


@dataclass(frozen=True, slots=True)
class _Detached:
    """Takes the place of `_native.Message` in a copy, such as the one that a process pool gets."""

    _entry_id: str
    _published_at: datetime
    _key: bytes | None
    _fields: dict[str, bytes]
    _shard: int
    _stream_key: str
    _member_id: str
    _delivery_count: int
    _last_error: str | None
    _trace_context: tuple[str | None, str | None]
    _fencing_token: int | None

    def id(self) -> str:
        return f"{self._entry_id}@{self._shard}"

    def entry_id(self) -> str:
        return self._entry_id

    def published_at(self) -> datetime:
        return self._published_at

    def key(self) -> bytes | None:
        return self._key

    def field(self, name: str) -> bytes | None:
        return self._fields.get(name)

    def fields(self) -> dict[str, bytes]:
        return self._fields

    def shard(self) -> int:
        return self._shard

    def stream_key(self) -> str:
        return self._stream_key

    def member_id(self) -> str:
        return self._member_id

    def delivery_count(self) -> int:
        return self._delivery_count

    def last_error(self) -> str | None:
        return self._last_error

    def trace_context(self) -> tuple[str | None, str | None]:
        return self._trace_context

    def fencing_token(self) -> int | None:
        return self._fencing_token

    def is_current(self) -> bool:
        raise self._has_no_consumer("is_current")

    def lease_remaining(self) -> float:
        raise self._has_no_consumer("lease_remaining")

    def _has_no_consumer(self, name: str) -> ForkError:
        error = ForkError(f"a copy of message {self.id()} has no consumer, so {name} is unknown")
        error.add_note("hint: check it on the original message, in the handler's process")
        return error


def _reduce_native(raw: _native.Message) -> tuple[Callable[..., Any], tuple[()]]:
    detach = functools.partial(
        _Detached,
        _entry_id=raw.entry_id(),
        _published_at=raw.published_at(),
        _key=raw.key(),
        _fields=raw.fields(),
        _shard=raw.shard(),
        _stream_key=raw.stream_key(),
        _member_id=raw.member_id(),
        _delivery_count=raw.delivery_count(),
        _last_error=raw.last_error(),
        _trace_context=raw.trace_context(),
        _fencing_token=raw.fencing_token(),
    )
    return detach, ()


copyreg.pickle(_native.Message, _reduce_native)


@dataclass(frozen=True, slots=True)
class _Constructed(_Detached):
    """Takes the place of `_native.Message` in a message that the application has constructed."""

    _is_current: bool
    _lease_remaining: float

    def is_current(self) -> bool:
        return self._is_current

    def lease_remaining(self) -> float:
        return self._lease_remaining


class Message:
    """A stream entry. Its `repr` omits the fields, which may be sensitive.

    It can be pickled, as for a process pool. The copy is detached from the consumer, so its
    `is_current` and `lease_remaining` raise `ForkError`.
    """

    __slots__ = ("_data", "_fields", "_raw")

    _raw: _native.Message | _Detached
    _fields: dict[str, bytes] | None
    _data: Any

    def __init__(
        self,
        key: Key | None,
        data: object = NO_DATA,
        *,
        fields: Fields | None = None,
        entry_id: str | None = None,
        published_at: datetime | None = None,
        shard: int = 0,
        stream_key: str | None = None,
        member_id: str = "test",
        delivery_count: int = 1,
        last_error: str | None = None,
        traceparent: str | None = None,
        tracestate: str | None = None,
        fencing_token: int | None = 1,
        is_current: bool = True,
        lease_remaining: Duration = 15,
    ) -> None:
        """Constructs a message for a unit test or `publish_batch`. It needs no server.

        `key`, `data` and `fields` are as in `Producer.publish`, but `key` may be `None` and the
        content may be empty, as in an entry from another producer. The other arguments set the
        property of the same name. `id` is made of `entry_id` and `shard`. By default, it is
        unique, `published_at` is the time in `entry_id` or else now, and the stream key is
        `test:{shard}`.

        Raises:
            TypeError, ConfigError, InvalidMessageError: An argument is invalid.
        """
        time_in_id = None if entry_id is None else _time_in(entry_id)
        if published_at is None:
            published_at = time_in_id or datetime.now(UTC)
        published_at = check.instance("published_at", published_at, datetime).astimezone(UTC)
        if entry_id is None:
            entry_id = f"{(published_at - _EPOCH) // _MILLISECOND}-{next(_sequence)}"
        if stream_key is None:
            stream_key = f"test:{shard}"
        pairs = encode_content(data, fields)
        for name, _ in pairs:
            if name in RESERVED_NAMES:
                raise InvalidMessageError(f"the field name {name.decode()!r} is reserved")
        self._fields = None
        self._data = NO_DATA
        self._raw = _Constructed(
            _entry_id=entry_id,
            _published_at=published_at,
            _key=None if key is None else encode_key(key),
            _fields={decode_text(name): value for name, value in pairs},
            _shard=check.count("shard", shard, low=0),
            _stream_key=check.text("stream_key", stream_key),
            _member_id=check.text("member_id", member_id),
            _delivery_count=check.count("delivery_count", delivery_count),
            _last_error=check.optional_text("last_error", last_error),
            _trace_context=(
                check.optional_text("traceparent", traceparent),
                check.optional_text("tracestate", tracestate),
            ),
            _fencing_token=check.optional_count("fencing_token", fencing_token, low=0),
            _is_current=check.instance("is_current", is_current, bool),
            _lease_remaining=check.seconds("lease_remaining", lease_remaining),
        )

    @property
    def id(self) -> str:
        """Identifies the message in its stream: `<entry ID>@<shard>`, as in `1796000000000-0@3`.

        A retry or a replay keeps it. A second publish or a redrive gets a new one.
        """
        return self._raw.id()

    @property
    def entry_id(self) -> str:
        """The ID that Redis and the log use, such as `1796000000000-0`.

        Messages in other shards can have the same one, so recognize a repeat by `id`.
        """
        return self._raw.entry_id()

    @property
    def published_at(self) -> datetime:
        """When Redis stored the message, in UTC. It is the time in the entry ID.

        A redriven message has the time of its redrive, so a handler that gives up on old messages
        handles it. A dead letter has the time of the message that failed.
        """
        return self._raw.published_at()

    @property
    def key(self) -> str | None:
        """The partition key, or `None` if another producer has stored none.

        Different keys have different texts, even if they are not UTF-8. `publish` accepts such a
        text, and `key.encode(errors="surrogateescape")` returns its bytes.
        """
        key = self._raw.key()
        return None if key is None else decode_text(key)

    @property
    def data(self) -> Any:
        """The JSON document in the field `data`, as `json.loads` returns it.

        Raises:
            DecodeError: The field is missing or is not JSON.
        """
        if self._data is NO_DATA:
            self._data = self.json(DATA_FIELD)
        return self._data

    @property
    def fields(self) -> dict[str, bytes]:
        """The raw fields, with `data` but not the envelope. Of equal names, the last one wins."""
        if self._fields is None:
            self._fields = self._raw.fields()
        return self._fields

    @property
    def shard(self) -> int:
        """The shard index."""
        return self._raw.shard()

    @property
    def stream_key(self) -> str:
        """The shard's stream key, such as `order-events:3`."""
        return self._raw.stream_key()

    @property
    def member_id(self) -> str:
        """The ID of the consumer that received the message."""
        return self._raw.member_id()

    @property
    def delivery_count(self) -> int:
        """The number of deliveries, including this one. It is exact with `max_deliveries`."""
        return self._raw.delivery_count()

    @property
    def last_error(self) -> str | None:
        """The error of the previous attempt. It can be shortened or missing after a shard moves."""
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
        """Never falls for a key, and is lower for the key's former owners.

        Store it in the key's row, and update that row only `WHERE token <= :token`.
        """
        return self._raw.fencing_token()

    @property
    def is_current(self) -> bool:
        """False once the shard is lost, its drain has timed out or the handler has timed out.

        The message is then delivered again. To stop early, raise an exception. Returning from
        inside a transaction would commit half the work, which an idempotent retry then skips.
        A handler that keeps its key after `handoff_wait` stays current.

        It also turns false when `Group.skip` cancels the call. The messages that the request
        covers are then skipped.
        """
        return self._raw.is_current()

    @property
    def lease_remaining(self) -> float:
        """Seconds until the consumer times out. Heartbeats extend it, so it is no deadline."""
        return self._raw.lease_remaining()

    @overload
    def parse[T](self, model: type[T]) -> T: ...
    @overload
    def parse(self, model: object) -> Any: ...
    def parse(self, model: object) -> Any:
        """Validates the message's data with pydantic, and returns it as an instance of `model`.

        `model` is any type that pydantic supports, such as a model, a dataclass or `list[int]`.

        Raises:
            DecodeError: The data is missing or invalid. The error names the invalid fields, and
                omits their values. Like any exception in a handler, it has the message retried.
                It is also raised for a type whose aliases could lose a stored value.
            ImportError: pydantic is not installed.
        """
        document = self._field(DATA_FIELD)
        try:
            return _json.parse(document, model)
        except _json.MismatchError as error:
            raise self._malformed(DATA_FIELD, error) from None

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
            return _json.decode(value)
        except (ValueError, RecursionError) as error:
            raise self._malformed(name, error) from error

    def _field(self, name: str) -> bytes:
        # Most handlers read only the data, which need not copy the other fields.
        if name == DATA_FIELD and self._fields is None:
            value = self._raw.field(name)
        else:
            value = self.fields.get(name)
        if value is None:
            check.instance("name", name, str)
            raise DecodeError(f"message {self.id} in {self.stream_key} has no field {name!r}")
        return value

    def _malformed(self, name: str, cause: Exception) -> DecodeError:
        place = f"field {name!r} of message {self.id} in {self.stream_key}"
        return DecodeError(f"failed to decode {place}: {cause}")

    def __repr__(self) -> str:
        return f"<rsc.{type(self).__name__} {self.id} in {self.stream_key}>"


class Delivery(Message):
    """A message from `receive`. Its key waits until it is settled.

    So does a handoff of its shard, for at most `handoff_wait`.

    Call `ack`, `fail` or `release` once, from any thread. None of them blocks. Alternatively, use a
    `with` block, which settles the delivery like a handler call. If an unsettled delivery is
    garbage collected, that counts as a failure.

    A unit test can construct one like a `Message`, and check its `outcome` afterwards.
    """

    # `None` if the application has constructed the delivery.
    _batch: _native.Batch | None = None
    _outcome: Outcome | None = None
    # The task or thread that is expected to settle the delivery.
    _owner = 0
    # For the span of a `with` block.
    _group_name: _tracing.GroupName | None = None
    _span = _tracing.NO_SPAN

    @property
    def outcome(self) -> Outcome | None:
        """The method that has settled the delivery, if any. A `with` block acks or fails it.

        It is `"rejected"` after an `ack` that did not take effect, as when the shard was lost.
        """
        return self._outcome

    def ack(self) -> None:
        """Marks the message as processed. The acknowledgement is sent in the background.

        Raises:
            ShardLostError: The message is no longer current, and is delivered again.
        """
        batch = self._settle("rejected")
        is_accepted = batch.ack() if batch else self.is_current
        if not is_accepted:
            reason = f"the consumer no longer owns {self.stream_key}"
            raise ShardLostError(f"message {self.id} was not acknowledged: {reason}")
        self._outcome = "ack"

    def fail(self, error: BaseException | str) -> None:
        """Has the message retried or dead-lettered, as if a handler had raised `error`.

        An exception is logged in the calling thread, with its traceback.
        """
        if not isinstance(error, BaseException | str):
            raise check.wrong_type("error", "an exception or str", error)
        if batch := self._settle("fail"):
            fail(batch, error)

    def release(self) -> None:
        """Puts the message back without counting the delivery."""
        if batch := self._settle("release"):
            batch.release()

    def _settle(self, outcome: Outcome) -> _native.Batch | None:
        if self._outcome:
            raise RuntimeError(f"message {self.id} in {self.stream_key} is already settled")
        self._outcome = outcome
        return self._batch

    def __reduce_ex__(self, protocol: SupportsIndex) -> str | tuple[Any, ...]:
        """A copy of a consumer's delivery is a plain `Message`, because it cannot be settled."""
        if self._batch is None:
            return super().__reduce_ex__(protocol)
        slots = {"_fields": self._fields, "_data": self._data}
        return received, (self._raw,), (None, slots)

    def __enter__(self) -> Self:
        self._owner = caller()
        # A delivery has one span, even if its blocks are nested.
        if self._group_name and self._span is _tracing.NO_SPAN:
            self._span = _tracing.process_span(self._group_name, self)
            self._span.__enter__()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._span.__exit__(kind, error, trace)
        self._span = _tracing.NO_SPAN
        if self._outcome:
            return
        with contextlib.suppress(ForkError, ShardLostError):
            if error is None:
                self.ack()
            elif isinstance(error, Exception):
                self.fail(error)
            elif batch := self._settle("fail"):
                if is_crash(error):
                    batch.crash(describe(error))
                else:
                    batch.cancel()


def _time_in(entry_id: str) -> datetime | None:
    """Checks an entry ID, and returns its time if a `datetime` can hold it."""
    match = _ENTRY_ID.fullmatch(check.text("entry_id", entry_id))
    if match is None:
        raise ConfigError("entry_id must be milliseconds-sequence, such as 1796000000000-0")
    return _EPOCH + int(match[1]) * _MILLISECOND if len(match[1]) <= _MAX_TIME_DIGITS else None


def received(raw: _native.Message | _Detached) -> Message:
    """Wraps a consumer's message. It skips `__init__`, so that nothing is checked or copied."""
    message = object.__new__(Message)
    message._raw = raw
    message._fields = None
    message._data = NO_DATA
    return message


def pulled(batch: _native.Batch, owner: int, group_name: _tracing.GroupName) -> Delivery:
    """Like `received`, for a batch of one message."""
    delivery = object.__new__(Delivery)
    delivery._raw = batch.messages()[0]
    delivery._fields = None
    delivery._data = NO_DATA
    delivery._batch = batch
    delivery._owner = owner
    delivery._group_name = group_name
    return delivery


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


def _is_permanent(error: BaseException | str) -> bool:
    """Searches the errors that a traceback of `error` would show."""
    unvisited = [] if isinstance(error, str) else [error]
    visited = set[int]()
    while unvisited:
        link = unvisited.pop()
        if isinstance(link, Permanent):
            return True
        if id(link) in visited:
            continue
        visited.add(id(link))
        if isinstance(link, BaseExceptionGroup):
            unvisited.extend(link.exceptions)
        earlier = link.__cause__ if link.__suppress_context__ else link.__context__
        if earlier is not None:
            unvisited.append(earlier)
    return False


def is_crash(error: BaseException) -> bool:
    """Returns whether `error`, if it ends the process, may have been caused by a message."""
    if isinstance(error, KeyboardInterrupt | GeneratorExit):
        return False
    # Awaiting another task that was cancelled raises this too, and then ends the program.
    if isinstance(error, asyncio.CancelledError) and _is_task_cancelled():
        return False
    # A signal handler can raise an error in the middle of any code of the main thread.
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    return not any(itertools.starmap(_is_signal_handler, itertools.pairwise(frames)))


def _is_task_cancelled() -> bool:
    with contextlib.suppress(RuntimeError):
        task = asyncio.current_task()
        return task is not None and task.cancelling() > 0
    return False


def _is_signal_handler(interrupted: FrameType, frame: FrameType) -> bool:
    """Recognizes a signal handler by its argument, which is the frame that it has interrupted."""
    values = list(frame.f_locals.values())
    # It may take its arguments as `*args`.
    values += [item for value in values if type(value) is tuple for item in value]
    return any(value is interrupted for value in values)


def describe(error: BaseException | str) -> str:
    """Formats an error for logs and dead letters, as valid UTF-8."""
    if isinstance(error, BaseExceptionGroup):
        return "; ".join(map(describe, _leaves(error)))
    if isinstance(error, BaseException):
        chain = [error] if error.__cause__ is None else [error, error.__cause__]
        error = "; caused by ".join(map(_describe_exception, chain))
    return error.encode(errors="backslashreplace").decode()


def _describe_exception(error: BaseException) -> str:
    """Returns the lines with which a traceback of `error` ends.

    `traceback` first reads the source of every frame of every cause. An outage can have a hundred
    thousand failures in a few seconds, so only unusual exceptions are left to it.
    """
    name = type(error).__qualname__
    module = type(error).__module__
    if module not in ("builtins", "__main__"):
        name = f"{module}.{name}"
    if not isinstance(error, SyntaxError) and not hasattr(error, "__notes__"):
        # An exception's `__str__` can raise.
        with contextlib.suppress(Exception):
            text = str(error)
            return f"{name}: {text}".strip() if text else name
    # For a `ModuleNotFoundError`, `traceback` imports the parent package, which can raise too.
    with contextlib.suppress(Exception):
        return "".join(traceback.format_exception_only(error)).strip()
    return name


def fail(batch: _native.Batch, error: BaseException | str) -> None:
    causes = [error] if isinstance(error, str) else _leaves(error)
    declined = [cause for cause in causes if isinstance(cause, Declined)]
    if len(declined) == len(causes):
        delays = [cause.delay for cause in declined if cause.delay is not None]
        batch.decline(max(delays, default=None))
    else:
        exception = None if isinstance(error, str) else error
        # The Rust client decides what to log. Only here do the traceback and its context exist.
        for event in batch.fail(describe(error), _is_permanent(error), exception is not None):
            _bridge.log_event(event, None if _is_repeated_failure(event) else exception)


def _is_repeated_failure(event: _bridge.Event) -> bool:
    """A retry is logged as an error if its failure is new, and otherwise as a warning.

    The rate limit lowers either to the debug level, where the traceback is wanted.
    """
    _, level, fields = event
    return level == logging.WARNING and "retry_in_ms" in dict(fields)
