"""The synchronous and asyncio producers."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Self

from . import _bridge, _native, _tracing
from . import _checks as check
from ._checks import Duration, Path
from ._client import Client
from ._fields import NO_DATA, EncodedFields, Fields, Key, encode_content, encode_data, encode_key
from ._message import Message
from ._settings import Credentials, RedisSettings, Urls, connection, hiding_secrets, native_options
from .errors import BatchPublishError, ForkError, ProducerClosedError, PublishError

type _Outcomes = list[tuple[int, str, str, str] | PublishError]
type _Encoded = tuple[bytes, EncodedFields]


@dataclass(frozen=True, slots=True)
class Published:
    """The location of a published message."""

    shard: int
    stream_key: str
    id: str
    """The `Message.id` that its handler sees, such as `1796000000000-0@3`."""
    entry_id: str
    """The ID that Redis uses, such as `1796000000000-0`. It is unique only within the shard."""


@dataclass(frozen=True, slots=True)
class ProducerHealth:
    """The state of a producer's routing and Redis permissions."""

    not_ready_reason: str | None
    """Why `is_ready` is false."""
    can_route: bool
    """Whether there is valid routing and no `permission_error`. Redis may be unreachable."""
    shard_count: int | None
    valid_for: float
    """Seconds until the routing expires."""
    last_refresh_error: str | None
    permission_error: str | None
    """Names the required commands that Redis denies or lacks. Nothing is published meanwhile."""
    replication_error: str | None = None
    """Why replicas did not confirm a recent write. Publishes wait meanwhile."""

    @property
    def is_ready(self) -> bool:
        """Whether the started producer has found its stream in Redis, and is not closed.

        Use it for a readiness probe: a wrong address fails it, and a later outage does not.
        """
        return self.not_ready_reason is None


class BaseProducer(Client[_native.Producer]):
    @hiding_secrets
    def __init__(
        self,
        stream: str,
        *,
        coordinator: Urls | None = None,
        redis: str | RedisSettings | None = None,
        credentials: Credentials | None = None,
        coordinator_ca_file: Path | None = None,
        group: str | None = None,
        publish_timeout: Duration | None = None,
        command_timeout: Duration | None = None,
        max_message_size: int | None = None,
    ) -> None:
        """Checks the arguments. The producer connects when it is entered or first used.

        In a forked child, it connects again. Durations are seconds or `timedelta`. `None` selects
        the default.

        If neither the arguments nor the environment have an address, a credential or a CA file, it
        uses `http://127.0.0.1:8080` and `redis://127.0.0.1:6379`. Otherwise both are required.

        Args:
            stream: The stream prefix, such as `order-events`.
            coordinator: The URL of each coordinator instance. Default: `RSC_COORDINATOR`, with
                `RSC_COORDINATOR_CA_FILE`, and `RSC_TOKEN` or `RSC_USER` and `RSC_PASSWORD`.
            redis: A URL, or the settings for Cluster, Sentinel or custom TLS. Default:
                `RSC_REDIS_URL`, with `RSC_REDIS_MODE`, `RSC_REDIS_SENTINEL_MASTER`,
                `RSC_REDIS_CA_FILE`, `RSC_REDIS_USERNAME`, and `RSC_REDIS_PASSWORD` or
                `RSC_REDIS_PASSWORD_FILE`.
            credentials: Credentials for the coordinator.
            coordinator_ca_file: PEM file of CAs trusted for `https://`. Default: the system roots.
            group: A group to fetch routing through, which only other implementations require.
            publish_timeout: How long to wait for routing and for Redis to be available (10 s).
                Once Redis has been away for this long, publishes fail at once until it is back.
            command_timeout: How long to wait for a reply before sending again (2 s).
            max_message_size: The limit for a message's names and values, in bytes (512 MiB).
        """
        options = {
            **connection(coordinator, redis, credentials, coordinator_ca_file),
            "max_message_size": check.optional_count("max_message_size", max_message_size),
            **check.durations(publish_timeout=publish_timeout, command_timeout=command_timeout),
        }
        settings: dict[str, object] = {
            "stream": check.text("stream", stream),
            "group": check.optional_text("group", group),
            "options": native_options(options),
        }
        super().__init__(_native.Producer, settings)
        self._stream = stream

    def health(self) -> ProducerHealth:
        """Returns the state of the routing and the permissions. After a fork, it reconnects."""
        try:
            report = self._native.health() if self._native else None
        except ForkError:
            # A readiness probe must not have to wait for the child's first publish.
            report = None if self._is_stopping else self._open().health()
        if report is None:
            return ProducerHealth("the producer is not running", False, None, 0.0, None, None)
        return ProducerHealth(*report)

    def __repr__(self) -> str:
        return f"<rsc.{type(self).__name__} {self._stream!r}>"

    def _closed_error(self) -> Exception:
        return ProducerClosedError("the producer is closed")

    def _needs_restart(self, native: _native.Producer) -> bool:
        """A forked child starts a producer with its own queues, receipts and connections."""
        try:
            return native.has_failed()
        except ForkError:
            return True

    def _begin_close(self) -> _native.Operation[bool] | None:
        """Stops the producer. Returns what to wait for, unless it does not run in this process."""
        self._is_closed = True
        try:
            self._stop()
            return self._native.stopped() if self._native else None
        except ForkError:
            return None

    def _publish(
        self,
        messages: _native.Outgoing,
        traceparent: str | None,
        tracestate: str | None,
    ) -> _native.Operation[_Outcomes]:
        check.optional_text("traceparent", traceparent)
        check.optional_text("tracestate", tracestate)
        if traceparent is None:
            traceparent, tracestate = _tracing.current_headers()
        return self._open().publish(messages, traceparent, tracestate)


class Producer(BaseProducer):
    """Publishes each message to the shard for its key. Threads can share one producer."""

    def start(self) -> None:
        """Connects. If Redis or the coordinators are unreachable, it keeps retrying later.

        Raises:
            ConfigError, StartError, RejectedError: The settings cannot work.
        """
        _bridge.result(self._open().started())

    def publish(
        self,
        key: Key,
        data: object = NO_DATA,
        *,
        fields: Fields | None = None,
        traceparent: str | None = None,
        tracestate: str | None = None,
    ) -> Published:
        """Publishes one message, with the given W3C trace context or that of the current span.

        Args:
            key: Messages with the same key stay in order. An `int` or `UUID` stands for its text.
            data: Is stored as JSON in the field `data`, which `Message.parse` and `Message.data`
                read. Besides JSON's types, it can be or contain pydantic models, dataclasses,
                enums, sets, `UUID`, `Decimal` (as a string) and the types of `datetime`.
            fields: Raw fields, beside or instead of `data`.

        Raises:
            TypeError: The key or a value has an unsupported type.
            InvalidMessageError: The data contains NaN, an infinity, or a pydantic secret that is
                neither excluded nor revealed by a serializer. The error names the field.
            PublishError: See its `is_retryable` and `may_be_published`.
        """
        message = _encode_one(key, data, fields)
        return _single(_bridge.result_directly(self._publish(message, traceparent, tracestate)))

    def publish_batch(
        self,
        messages: Iterable[tuple[Key, object] | Message],
        *,
        traceparent: str | None = None,
        tracestate: str | None = None,
    ) -> list[Published]:
        """Publishes `(key, data)` pairs, keeping the order of each key.

        For raw fields, pass a `Message` in place of a pair. Only its key and fields are used.

        Raises:
            BatchPublishError: Some messages failed. A batch is not atomic: a failed message stops
                the later ones with its key, and other keys go on.
        """
        operation = self._publish(_encode_all(messages), traceparent, tracestate)
        return _all(_bridge.result_directly(operation))

    def close(self) -> None:
        """Rejects new messages and waits for those in flight."""
        if stopped := self._begin_close():
            _bridge.wait(stopped)
            _bridge.flush_telemetry()

    def __enter__(self) -> Self:
        with self._entering():
            self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class AsyncProducer(BaseProducer):
    """`Producer` for asyncio. Tasks and event loops can share one producer."""

    async def start(self) -> None:
        """See `Producer.start`."""
        await _bridge.result_async(self._open().started())

    async def publish(
        self,
        key: Key,
        data: object = NO_DATA,
        *,
        fields: Fields | None = None,
        traceparent: str | None = None,
        tracestate: str | None = None,
    ) -> Published:
        """See `Producer.publish`. If it is cancelled, the message may or may not be published."""
        message = _encode_one(key, data, fields)
        operation = self._publish(message, traceparent, tracestate)
        return _single(await _bridge.result_async(operation))

    async def publish_batch(
        self,
        messages: Iterable[tuple[Key, object] | Message],
        *,
        traceparent: str | None = None,
        tracestate: str | None = None,
    ) -> list[Published]:
        """See `Producer.publish_batch`."""
        operation = self._publish(_encode_all(messages), traceparent, tracestate)
        return _all(await _bridge.result_async(operation))

    async def close(self) -> None:
        """See `Producer.close`."""
        if stopped := self._begin_close():
            await _bridge.wait_async(stopped)
            _bridge.flush_telemetry()

    async def __aenter__(self) -> Self:
        with self._entering():
            await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


def _encode_one(key: object, data: object, fields: object) -> _native.Outgoing:
    outgoing = _native.Outgoing()
    outgoing.add(encode_key(key), encode_content(data, fields))
    return outgoing


def _encode_all(messages: Iterable[object]) -> _native.Outgoing:
    # A pydantic model yields pairs, so each of its fields would become a message.
    iterate = getattr(type(messages), "__iter__", None)
    if getattr(iterate, "__module__", "").startswith("pydantic."):
        raise check.wrong_type("messages", "an iterable of (key, data) pairs", messages)
    outgoing = _native.Outgoing()
    for message in messages:
        if not outgoing.add_plain(message):
            outgoing.add(*_encode(message))
    return outgoing


def _encode(message: object) -> _Encoded:
    if isinstance(message, Message):
        return encode_key(message.key), encode_content(NO_DATA, message.fields)
    key, data = check.pair("each message", message)
    return encode_key(key), (encode_data(data),)


def _single(outcomes: _Outcomes) -> Published:
    _bridge.flush_metrics()
    if isinstance(outcome := outcomes[0], PublishError):
        raise outcome
    return Published(*outcome)


def _all(outcomes: _Outcomes) -> list[Published]:
    _bridge.flush_metrics()
    published = [Published(*it) for it in outcomes if isinstance(it, tuple)]
    if len(published) == len(outcomes):
        return published
    failed = [it for it in outcomes if isinstance(it, PublishError)]
    error = BatchPublishError(f"{len(failed)} of {len(outcomes)} messages failed: {failed[0]}")
    error.results = [it if isinstance(it, PublishError) else Published(*it) for it in outcomes]
    error.is_retryable = all(it.is_retryable for it in failed)
    error.may_be_published = bool(published) or any(it.may_be_published for it in failed)
    raise error from failed[0]
