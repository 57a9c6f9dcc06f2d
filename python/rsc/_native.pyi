"""The Rust layer. No function blocks. In a forked child, inherited objects raise `ForkError`."""

from collections.abc import Mapping, Sequence
from datetime import datetime
from types import GenericAlias
from typing import Any, Self, final

from .errors import PublishError

__all__ = [
    "Batch",
    "Call",
    "Consumer",
    "Finalizer",
    "Group",
    "Message",
    "Operation",
    "Options",
    "Outgoing",
    "Producer",
    "VERSION",
    "dead_letters",
    "plain_json",
    "read_metrics",
    "take_logs",
    "take_woken",
    "wait_until_consumed",
    "wakeup_sockets",
]

VERSION: str

def wakeup_sockets() -> tuple[int, int, int]:
    """Returns sockets that become readable for `take_woken`, `take_logs` and `poll_directly`."""

def take_woken() -> list[int]:
    """Returns the IDs of the operations that have asked for a `poll` since the last call."""

def take_logs() -> tuple[list[tuple[str, int, list[tuple[str, str]]]], int]:
    """Returns the logger, level and fields of each event, and the number of dropped events."""

def read_metrics() -> list[tuple[str, str, list[tuple[str, list[tuple[str, str]], float]]]]:
    """Returns the name, type and samples of each series. A sample is a suffix, labels and value."""

def wait_until_consumed(
    redis_url: str, stream: str, group: str, seconds: float
) -> Operation[str | None]:
    """Gives `None` once the group has consumed the stream, or else the text of the timeout."""

def dead_letters(redis_url: str, stream: str, group: str) -> Operation[list[Message]]: ...

@final
class Operation[T]:
    def __class_getitem__(cls, key: Any) -> GenericAlias: ...
    @property
    def id(self) -> int: ...
    def poll(self) -> bool:
        """Returns whether it is done. If not, its ID appears in `take_woken` when it may be."""

    def poll_directly(self) -> bool:
        """Like `poll`, but the last of the `wakeup_sockets` becomes readable instead."""

    def result(self) -> T:
        """Takes the result. Call it once, after a poll has returned `True`."""

    def cancel(self) -> None:
        """Cancels the operation or discards its result. Received messages are put back."""

@final
class Message:
    def id(self) -> str: ...
    def entry_id(self) -> str: ...
    def published_at(self) -> datetime: ...
    def key(self) -> bytes | None: ...
    def shard(self) -> int: ...
    def stream_key(self) -> str: ...
    def member_id(self) -> str: ...
    def delivery_count(self) -> int: ...
    def last_error(self) -> str | None: ...
    def trace_context(self) -> tuple[str | None, str | None]: ...
    def field(self, name: str) -> bytes | None: ...
    def fields(self) -> dict[str, bytes]: ...
    def fencing_token(self) -> int | None: ...
    def lease_remaining(self) -> float: ...
    def is_current(self) -> bool: ...

@final
class Batch:
    """Deliveries that are settled together. A result of `False` means that it was discarded."""

    def messages(self) -> list[Message]: ...
    def is_interrupted(self) -> bool:
        """Returns whether a shard was lost, a drain timed out or the handler timed out."""

    def confirm_cancellation(self) -> None:
        """Reports that the handler has been asked to stop, or cannot be asked.

        If its call is not cancelled yet, this takes effect when it is.
        """

    def is_only_cancelled_on_request(self) -> bool:
        """Whether a request has cancelled the call, and neither its timeout nor its lease has."""

    def is_replaced(self) -> bool:
        """Returns whether a new worker must take the handler's place. It is final once settled."""

    def is_settled(self) -> bool: ...
    def ack(self) -> bool: ...
    def fail(
        self, error: str, is_permanent: bool, has_traceback: bool
    ) -> list[tuple[str, int, list[tuple[str, str]]]]:
        """With `has_traceback`, returns the log events instead of queueing them for `take_logs`."""

    def decline(self, seconds: float | None) -> bool: ...
    def cancel(self) -> bool: ...
    def crash(self, error: str) -> bool:
        """Counts a crash of the process, unless the consumer has been asked to stop."""

    def release(self) -> None: ...

@final
class Call:
    """A request to run a callback."""

    @property
    def name(self) -> str: ...
    @property
    def shard(self) -> tuple[int, str, int | None, str]: ...
    def is_cancelled(self) -> bool: ...
    def finish(self) -> None: ...

@final
class Finalizer:
    """When it is destroyed, it cancels all deliveries and waits for the consumers to leave."""

    def __new__(cls) -> Self: ...

@final
class Options:
    def __new__(cls, json: str, variables: dict[str, str], uses_redis: bool) -> Self:
        """Checks the connection settings, without reading files."""

@final
class Consumer:
    def __new__(cls, settings: Mapping[str, object]) -> Self:
        """Starts the consumer in the background."""

    def has_failed(self) -> bool: ...
    def started(self) -> Operation[bool]: ...
    def receive(self, max: int, in_order: bool, seconds: float) -> Operation[list[Batch]]:
        """Gives one batch per message. Try again if there is none."""

    def receive_for_handler(
        self, max: int, concurrency: int, per_key: bool
    ) -> Operation[list[Batch]]:
        """Gives at most one batch, to which `handler_timeout` applies."""

    def replaced_calls_exceed(self, count: int) -> Operation[bool]:
        """Waits until `is_replaced` has held for more batches. Gives `False` after the stop."""

    def calls_available(self) -> Operation[bool]:
        """Gives `False` once the consumer has stopped."""

    def take_calls(self) -> list[Call]: ...
    def member_id(self) -> str | None: ...
    def owned_shards(self) -> list[int]: ...
    def health(
        self,
    ) -> Operation[
        tuple[str | None, bool, str, float, list[tuple[str, int | None, int, bool, int, bool]]]
        | None
    ]: ...
    def stop(self) -> None: ...
    def stopped(self) -> Operation[tuple[list[int], list[int], list[int], bool]]: ...

@final
class Group:
    def __new__(cls, settings: Mapping[str, object]) -> Self: ...
    def is_inherited(self) -> bool:
        """Returns whether it belongs to the parent of this process."""

    def check_settings(self) -> Operation[bool]: ...
    def key_status(self, key: bytes) -> Operation[dict[str, Any]]: ...
    def retry(self, key: bytes) -> Operation[tuple[int, list[str]]]: ...
    def skip(
        self, key: bytes, backlog: bool, discard: bool, cancel: bool, reason: str
    ) -> Operation[tuple[int | None, bool, bool, list[str]]]: ...
    def dead_letters(self, key: bytes, limit: int) -> Operation[list[Message]]: ...
    def redrive(self, key: bytes) -> Operation[int]: ...

def plain_json(data: object) -> bytes | None:
    """Returns the document for data that consists of JSON's own types, without subclasses."""

@final
class Outgoing:
    """The messages of one call. `Producer.publish` empties it."""

    def __new__(cls) -> Self: ...
    def add(self, key: bytes, fields: Sequence[tuple[bytes, bytes]]) -> None: ...
    def add_plain(self, pair: object, /) -> bool:
        """Adds a tuple of a `str` and data that `plain_json` takes, or else returns false."""

@final
class Producer:
    def __new__(cls, settings: Mapping[str, object]) -> Self:
        """Starts the producer in the background."""

    def has_failed(self) -> bool: ...
    def started(self) -> Operation[bool]: ...
    def publish(
        self,
        outgoing: Outgoing,
        traceparent: str | None,
        tracestate: str | None,
    ) -> Operation[list[tuple[int, str, str, str] | PublishError]]: ...
    def health(
        self,
    ) -> tuple[str | None, bool, int | None, float, str | None, str | None, str | None] | None: ...
    def stop(self) -> None: ...
    def stopped(self) -> Operation[bool]: ...
