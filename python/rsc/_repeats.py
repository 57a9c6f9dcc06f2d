"""Calls a handler again with messages that it has handled, for `repeat` in `rsc.testing`."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from . import _async_consumer, _consumer
from ._message import Message
from .errors import Declined

# How many of a key's earlier messages are repeated with a new one.
_EARLIER_MESSAGES = 2


@dataclass(slots=True)
class _Handled:
    message: Message
    delivery_count: int


class Repeater:
    """Wraps a handler, which then gets a key's latest messages again after each success.

    For the messages A, B and C, the calls are A, A, B, A, B, C, A, B, C. That is what a consumer
    does if it crashes after each new message, before any acknowledgement has reached Redis.
    """

    def __init__(
        self, handler: Callable[[Any], object], max_messages: int | None, stop: Callable[[], None]
    ) -> None:
        self._handler = handler
        self._max_messages = max_messages
        self._stop = stop
        # By key, or by shard for messages without one. No two calls have the same key at once.
        self._latest: dict[str | int, list[_Handled]] = {}
        self.error: BaseException | None = None
        """The first failure of a repeat."""

    def handle(self, argument: Any) -> None:
        messages = self._messages(argument)
        _consumer._call(self._handler, argument)
        try:
            for repeat in self._repeats(messages):
                _consumer._call(self._handler, repeat)
        except Declined:
            raise
        except Exception as error:
            self._fail(error)

    async def handle_async(self, argument: Any) -> None:
        messages = self._messages(argument)
        await _async_consumer._call(self._handler, argument)
        try:
            for repeat in self._repeats(messages):
                await _async_consumer._call(self._handler, repeat)
        except Declined:
            raise
        except Exception as error:
            self._fail(error)

    def _messages(self, argument: Any) -> list[Message]:
        """Returns a new list, because the handler may change its own."""
        return [argument] if self._max_messages is None else list(argument)

    def _repeats(self, messages: list[Message]) -> Iterator[Message | list[Message]]:
        """Yields the argument of each further call."""
        by_key: dict[str | int, list[Message]] = {}
        for message in messages:
            key = message.shard if message.key is None else message.key
            by_key.setdefault(key, []).append(message)
        for key, new in by_key.items():
            # A message comes again if one of its repeats was declined.
            new_ids = {message.id for message in new}
            run = [
                handled
                for handled in self._latest.get(key, [])
                if handled.message.id not in new_ids
            ]
            run += [_Handled(message, message.delivery_count) for message in new]
            self._latest[key] = run[-_EARLIER_MESSAGES:]
            copies = [_next_delivery(handled) for handled in run]
            if self._max_messages is None:
                yield from copies
            else:
                for start in range(0, len(copies), self._max_messages):
                    yield copies[start : start + self._max_messages]

    def _fail(self, error: BaseException) -> None:
        """Ends the test. Raising `error` would blame the new message for an earlier one."""
        error.add_note("hint: the handler failed for a message that it had already handled")
        self.error = self.error or error
        self._stop()


def _next_delivery(handled: _Handled) -> Message:
    """Returns a new message, because the handler may have changed the data of the last one."""
    handled.delivery_count += 1
    message = handled.message
    return Message(
        message.key,
        fields=message.fields,
        entry_id=message.entry_id,
        shard=message.shard,
        stream_key=message.stream_key,
        member_id=message.member_id,
        delivery_count=handled.delivery_count,
        traceparent=message.traceparent,
        tracestate=message.tracestate,
        fencing_token=message.fencing_token,
    )
