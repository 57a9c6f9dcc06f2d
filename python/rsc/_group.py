"""The synchronous and asyncio clients for the keys of a group."""

from dataclasses import dataclass
from datetime import datetime
from typing import Literal, Self

from . import _bridge, _native
from . import _checks as check
from ._checks import Duration, Path
from ._fields import Key, encode_key
from ._message import Message, received
from ._settings import Credentials, RedisSettings, Urls, connection, hiding_secrets, native_options
from .errors import ClosedError


@dataclass(frozen=True, slots=True)
class KeyStatus:
    """How one key is doing, as its consumers last reported it.

    The attempts, the error and the times are those of the key's oldest unfinished message.
    """

    state: Literal[
        "OK", "FAILING", "RUNNING", "OVERDUE", "DELAYED", "HELD", "BUSY", "BEHIND", "UNKNOWN"
    ]
    """`OK` means only that nothing is stuck: the key may have no messages, or only dead letters.

    `BEHIND` means that the key's shard does not keep up. `UNKNOWN` does not mean `OK`.
    """
    reason: str | None
    """Why the state is `BEHIND` or `UNKNOWN`, for example because no consumer is running."""
    behind_since: datetime | None
    """If the state is `BEHIND`, the time from which the key's messages may not have started."""
    waiting: int | None
    """The number of unfinished messages. It is 0 if `OK`, and `None` if `BEHIND` or `UNKNOWN`."""
    is_lower_bound: bool
    """Whether there may be more messages than `waiting`."""
    oldest_published_at: datetime | None
    attempts: int | None
    """The attempts that have started, including a running one."""
    last_error: str | None
    next_attempt_at: datetime | None
    """It can be in the past while no handler is free."""
    is_skipping_backlog: bool
    """Whether a skip of the key's backlog has not finished yet."""


@dataclass(frozen=True, slots=True)
class Retried:
    """The result of `Group.retry`."""

    count: int
    """The number of messages that are due now, or as soon as their running attempt fails."""
    warnings: list[str]
    """Why a message may have been missed, or why the retry has to wait."""


@dataclass(frozen=True, slots=True)
class Skipped:
    """The result of `Group.skip`."""

    count: int | None
    """The number of messages, without one whose running call has succeeded instead.

    For a backlog whose dead letters are not counted yet, or that is discarded, it is the key's
    `KeyStatus.waiting`, or `None` if they are not counted. They can then be many.
    """
    is_lower_bound: bool
    """Whether the skip may cover more messages than `count`."""
    is_finished: bool
    """Whether the key has moved past all of them. Otherwise the consumers go on by themselves."""
    warnings: list[str]
    """Why a message may have been missed, or why the skip has to wait."""


class BaseGroup:
    @hiding_secrets
    def __init__(
        self,
        stream: str,
        group: str,
        *,
        coordinator: Urls | None = None,
        redis: str | RedisSettings | None = None,
        credentials: Credentials | None = None,
        coordinator_ca_file: Path | None = None,
        timeout: Duration | None = None,
    ) -> None:
        """Checks the arguments. The first call connects, and does so again in a forked child.

        If neither the arguments nor the environment have an address, a credential or a CA file, it
        uses `http://127.0.0.1:8080`.

        Args:
            stream: The stream prefix, such as `webhook-events`.
            group: The consumer group, such as `dispatch`.
            coordinator: The URL of each coordinator instance. Default: `RSC_COORDINATOR`, with
                `RSC_COORDINATOR_CA_FILE`, and `RSC_TOKEN` or `RSC_USER` and `RSC_PASSWORD`.
            redis: Is not used. It is accepted so that all clients can share their settings.
            credentials: Credentials of a user with the `KEYS` role.
            coordinator_ca_file: PEM file of CAs trusted for `https://`. Default: the system roots.
            timeout: How long to wait for one coordinator, and for how long to repeat a request
                that fails (10 s). A coordinator that is making a change gets another minute.
        """
        options = {
            **connection(coordinator, redis, credentials, coordinator_ca_file),
            **check.durations(timeout=timeout),
        }
        self._settings: dict[str, object] = {
            "stream": check.text("stream", stream),
            "group": check.text("group", group),
            "options": native_options(options, uses_redis=False),
        }
        self._native: _native.Group | None = None
        self._is_closed = False

    def __repr__(self) -> str:
        stream, group = self._settings["stream"], self._settings["group"]
        return f"<rsc.{type(self).__name__} {stream!r} {group!r}>"

    def _open(self) -> _native.Group:
        if self._is_closed:
            raise ClosedError("the group client is closed")
        native = self._native
        if native is None or native.is_inherited():
            with _bridge.starting():
                native = self._native
                if native is None or native.is_inherited():
                    native = self._native = _native.Group(self._settings)
        return native

    def _close(self) -> None:
        self._is_closed = True
        self._native = None

    def _skip(
        self, key: Key, backlog: bool, discard: bool, cancel: bool, reason: str
    ) -> _native.Operation[tuple[int | None, bool, bool, list[str]]]:
        return self._open().skip(
            encode_key(key),
            check.instance("backlog", backlog, bool),
            check.instance("discard", discard, bool),
            check.instance("cancel", cancel, bool),
            check.text("reason", reason),
        )

    def _dead_letters(self, key: Key, limit: int) -> _native.Operation[list[_native.Message]]:
        return self._open().dead_letters(encode_key(key), check.count("limit", limit))


class Group(BaseGroup):
    """Asks how one key of a consumer group is doing, and acts on it. Threads can share one.

    A request that fails is repeated, also at the other coordinators. A repeated change covers no
    further messages, but its count omits those that a lost reply had counted.

    Every call can raise:
        ConfigError: A name, a URL or a file is invalid.
        AuthenticationError: The credentials are wrong, or the user lacks the role or the stream.
        RejectedError: The group does not exist, or the coordinator refuses the request.
        CoordinatorError: No coordinator has answered. A change may have been made.
    """

    def key_status(self, key: Key) -> KeyStatus:
        """Returns the status of a key. It is a few seconds old at most."""
        return KeyStatus(**_bridge.result(self._open().key_status(encode_key(key))))

    def retry(self, key: Key) -> Retried:
        """Makes the next attempt of the message that blocks a key due now, keeping its order."""
        return Retried(*_bridge.result(self._open().retry(encode_key(key))))

    def skip(
        self,
        key: Key,
        *,
        backlog: bool = False,
        discard: bool = False,
        cancel: bool = False,
        reason: str = "",
    ) -> Skipped:
        """Dead-letters the message that blocks a key.

        Without `cancel`, a handler that is running finishes first.

        Args:
            backlog: Skips all of the key's unfinished messages, but none that is published after
                `skip` has returned.
            discard: Keeps no dead letters, so the messages are lost. It requires `backlog` and a
                `reason`.
            cancel: Cancels the key's running handler as a timeout does, but counts no failure. Its
                messages are then skipped whatever it returns. It requires `backlog`. `skip`
                returns once the request is stored, and the signal follows about a second later.
                A batch that also has other keys, a request of the HTTP sidecar and a pulled
                message are not cancelled.
            reason: The reason for the audit log.
        """
        return Skipped(*_bridge.result(self._skip(key, backlog, discard, cancel, reason)))

    def dead_letters(self, key: Key, *, limit: int = 100) -> list[Message]:
        """Returns up to `limit` of a key's dead letters, oldest first.

        Each has its original ID, `published_at` and content, its `delivery_count` and its
        `last_error`. The fields of one that exceeds 4 MiB are cut short.
        """
        return list(map(received, _bridge.result(self._dead_letters(key, limit))))

    def redrive(self, key: Key) -> int:
        """Publishes a key's dead letters again, for this group only, and returns their number.

        They keep their order, but follow any newer messages of the key.
        """
        return _bridge.result(self._open().redrive(encode_key(key)))

    def close(self) -> None:
        """Rejects new calls, and closes the connections once the running ones have ended."""
        self._close()

    def __enter__(self) -> Self:
        _bridge.result(self._open().check_settings())
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class AsyncGroup(BaseGroup):
    """`Group` for asyncio. If a change is cancelled, it may or may not be made."""

    async def key_status(self, key: Key) -> KeyStatus:
        """See `Group.key_status`."""
        return KeyStatus(**await _bridge.result_async(self._open().key_status(encode_key(key))))

    async def retry(self, key: Key) -> Retried:
        """See `Group.retry`."""
        return Retried(*await _bridge.result_async(self._open().retry(encode_key(key))))

    async def skip(
        self,
        key: Key,
        *,
        backlog: bool = False,
        discard: bool = False,
        cancel: bool = False,
        reason: str = "",
    ) -> Skipped:
        """See `Group.skip`."""
        return Skipped(
            *await _bridge.result_async(self._skip(key, backlog, discard, cancel, reason))
        )

    async def dead_letters(self, key: Key, *, limit: int = 100) -> list[Message]:
        """See `Group.dead_letters`."""
        return list(map(received, await _bridge.result_async(self._dead_letters(key, limit))))

    async def redrive(self, key: Key) -> int:
        """See `Group.redrive`."""
        return await _bridge.result_async(self._open().redrive(encode_key(key)))

    async def close(self) -> None:
        """See `Group.close`."""
        self._close()

    async def __aenter__(self) -> Self:
        await _bridge.result_async(self._open().check_settings())
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
