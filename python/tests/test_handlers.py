"""What is particular to Python's handlers and callbacks. The conformance suite has the rest."""

import asyncio
import concurrent.futures
import contextlib
import contextvars
import ctypes
import functools
import itertools
import logging
import math
import sqlite3
import sys
import threading
import time
from collections.abc import Callable, Iterator
from multiprocessing.pool import ThreadPool
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import pytest
from servers import REDIS_SERVER, RSC, wait_until
from support import SHORT_LEASE, Stream, in_thread, number, running

import rsc
from rsc._message import _describe_exception
from rsc._results import check_result
from rsc.testing import Deployment


def as_kind(kind: str, function: Callable[[Any], None]) -> Any:
    async def asynchronous(argument: Any) -> None:
        await asyncio.sleep(0)
        function(argument)

    return function if kind == "consumer" else asynchronous


def test_acknowledges_after_a_handled_task_group_failure(stream: Stream) -> None:
    stream.publish("aa")
    handled = []

    async def fail() -> None:
        raise ValueError

    async def handle(message: rsc.Message) -> None:
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(fail())
        except* ValueError:
            handled.append(number(message))

    with running(stream.async_consumer(), handle):
        wait_until(stream.is_consumed)
    assert handled == [0, 1]


def test_dead_letters_a_permanent_failure_in_a_task_group(stream: Stream) -> None:
    stream.publish("a")

    def handle(_: rsc.Message) -> None:
        raise ExceptionGroup("tasks failed", [rsc.Permanent("no amount")])

    with running(stream.consumer(), handle):
        wait_until(stream.is_consumed)
    [letter] = stream.dead_letters()
    assert letter[b"rsc-deliveries"] == b"1" and b"no amount" in letter[b"rsc-error"]


def test_handler_threads_inherit_no_context_and_keep_their_own(stream: Stream) -> None:
    stream.publish("abc")
    tenant = contextvars.ContextVar("tenant", default=-1)
    in_handler: list[int] = []
    in_callback: list[int] = []

    def handle(message: rsc.Message) -> None:
        in_handler.append(tenant.get())
        tenant.set(7)
        if len(in_handler) == 3:
            consumer.stop()

    def run() -> None:
        tenant.set(99)
        consumer.run(handle)

    consumer = stream.consumer(on_assigned=lambda _: in_callback.append(tenant.get()))
    in_thread(run).result(timeout=60)
    assert in_handler == [-1, 7, 7]
    assert set(in_callback) == {-1}


def test_context_variables_of_a_task_do_not_reach_the_next_message(stream: Stream) -> None:
    stream.publish("abc")
    tenant, seen = contextvars.ContextVar("tenant", default=-1), []

    async def handle(message: rsc.Message) -> None:
        seen.append(tenant.get())
        tenant.set(number(message))

    with running(stream.async_consumer(), handle):
        wait_until(stream.is_consumed)
    assert seen == [-1, -1, -1]


def test_finds_a_permanent_error_in_the_chain(stream: Stream) -> None:
    stream.publish("abc")

    def handle(message: rsc.Message) -> None:
        if message.delivery_count > 1:
            return
        try:
            raise rsc.Permanent("no amount")
        except rsc.Permanent as error:
            if number(message) == 0:
                raise RuntimeError("cannot bill") from error
            if number(message) == 1:
                raise RuntimeError("cannot roll back")  # noqa: B904
            raise RuntimeError("try again") from None

    with running(stream.consumer(retry_for=3600), handle):
        wait_until(stream.is_consumed)
    assert sorted(letter[b"data"] for letter in stream.dead_letters()) == [b"0", b"1"]


def test_hands_off_only_after_on_revoked(new_stream: Callable[..., Stream], kind: str) -> None:
    stream = new_stream(shards=2)
    events: list[tuple[str, rsc.Shard]] = []

    def revoked(shard: rsc.Shard) -> None:
        time.sleep(0.3)
        events.append(("revoked", shard))
        raise ValueError("an error does not block the handoff")

    assigned = as_kind(kind, lambda shard: events.append(("assigned", shard)))
    first = getattr(stream, kind)(on_assigned=assigned, on_revoked=as_kind(kind, revoked))
    second = getattr(stream, kind)(on_assigned=assigned, member_id="second")
    with running(first, print):
        wait_until(lambda: len(events) == 2)
        with running(second, print):
            wait_until(lambda: len(events) == 4)
    (revocation, old), (assignment, new) = events[2:4]
    assert (revocation, assignment, new.member_id) == ("revoked", "assigned", "second")
    assert old.stream_key == new.stream_key == f"{stream.name}:{new.index}"
    assert (old.fencing_token or 0) < (new.fencing_token or 0)


def test_keeps_its_lease_while_a_handler_holds_the_gil(
    new_stream: Callable[..., Stream], kind: str
) -> None:
    stream = new_stream(lease=SHORT_LEASE)
    stream.publish("aa")
    seen: list[tuple[bool, int, int | None]] = []
    lost: list[rsc.Shard] = []
    seconds_not_slept: list[int] = []

    def handle(message: rsc.Message) -> None:
        if not seen:
            # Unlike `CDLL`, `PyDLL` does not release the GIL.
            seconds_not_slept.append(ctypes.PyDLL(None).sleep(2 * SHORT_LEASE + 1))
        seen.append((message.is_current, message.delivery_count, message.fencing_token))

    with running(getattr(stream, kind)(on_lost=lost.append), as_kind(kind, handle)):
        wait_until(stream.is_consumed)
    assert seconds_not_slept == [0]
    assert seen == [(True, 1, seen[0][2])] * 2 and not lost


def test_endless_delay_does_not_hold_up_a_shutdown(stream: Stream) -> None:
    stream.publish("a")
    consumer = stream.consumer()

    def handle(_: rsc.Message) -> None:
        consumer.stop()
        raise rsc.Declined(delay=math.inf)

    assert consumer.run(handle).drained == [0]
    assert stream.pending() == 1


class Hanging:
    """A handler that hangs on the key `hang`, and ignores cancellation."""

    def __init__(self) -> None:
        self.calls: list[str | None] = []
        self.resume = threading.Event()

    def handle(self, message: rsc.Message) -> None:
        self.calls.append(message.key)
        if message.key == "hang":
            self.resume.wait(60)


def test_replaces_a_hung_handler_once_a_thread_can_be_started(
    stream: Stream, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    stream.publish(["hang", "a"])
    hanging = Hanging()

    def refuse(_: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    def handle(message: rsc.Message) -> None:
        if not hanging.calls:
            monkeypatch.setattr(threading.Thread, "start", refuse)
        hanging.handle(message)

    with running(stream.consumer(handler_timeout=0.2), handle):
        wait_until(lambda: "failed to start a thread" in caplog.text)
        monkeypatch.undo()
        wait_until(lambda: "a" in hanging.calls)
        hanging.resume.set()
        wait_until(stream.is_consumed)


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_idle_threads_sleep(stream: Stream) -> None:
    stream.publish("a")
    earlier_threads = set(threading.enumerate())

    def sleeps_for_a_second() -> bool:
        threads = set(threading.enumerate()) - earlier_threads
        files = [Path(f"/proc/self/task/{thread.native_id}/status") for thread in threads]
        before = [file.read_text().partition("voluntary_ctxt")[2] for file in files]
        time.sleep(1)
        return before == [file.read_text().partition("voluntary_ctxt")[2] for file in files]

    with running(stream.consumer(), lambda _: None):
        wait_until(stream.is_consumed)
        wait_until(sleeps_for_a_second)


def test_cancelled_error_of_a_handler_is_a_failure(stream: Stream) -> None:
    stream.publish("a")

    async def handle(_: rsc.Message) -> None:
        raise asyncio.CancelledError

    with running(stream.async_consumer(max_deliveries=2), handle):
        wait_until(stream.dead_letters)


def test_cancelling_run_finishes_the_running_handler(stream: Stream) -> None:
    stream.publish("aa")

    async def main() -> None:
        async def handle(_: rsc.Message) -> None:
            run.cancel()
            await asyncio.sleep(0.2)
            handled.append(True)

        handled: list[bool] = []
        run = asyncio.create_task(stream.async_consumer(member_id="m").run(handle))
        with pytest.raises(asyncio.CancelledError):
            await run
        assert handled == [True]

    asyncio.run(main())
    assert stream.has_left("m")
    with stream.consumer() as consumer:
        assert number(consumer.receive()[0]) == 1


async def coroutine_function(_: object) -> None:
    raise AssertionError


def generator_function(_: object) -> Iterator[None]:
    yield


class AsyncCallable:
    async def __call__(self, _: object) -> None:
        raise AssertionError


async def forgets_await(message: object) -> object:
    return coroutine_function(message)


async def returns_task(_: object) -> object:
    return asyncio.create_task(asyncio.sleep(0))


def finished_future(_: object = None) -> concurrent.futures.Future[None]:
    future = concurrent.futures.Future[None]()
    future.set_result(None)
    return future


@pytest.mark.parametrize(
    ("api", "handler"),
    [
        ("consumer", coroutine_function),
        ("consumer", functools.partial(coroutine_function)),
        ("consumer", AsyncCallable()),
        ("consumer", generator_function),
        ("consumer", "not callable"),
        ("async_consumer", generator_function),
    ],
)
def test_refuses_a_handler_that_cannot_run(
    stream: Stream, api: str, handler: object, caplog: pytest.LogCaptureFixture
) -> None:
    stream.publish("a")
    with pytest.raises(TypeError), running(getattr(stream, api)(max_deliveries=1), handler) as run:
        run.result(60)
    assert not stream.is_consumed()
    [error] = [record for record in caplog.records if record.levelno == logging.ERROR]
    assert vars(error)["rsc_fields"]["stream"] == stream.name and "handler" in error.getMessage()


@pytest.mark.parametrize(
    ("api", "handler"),
    [
        ("consumer", lambda message: coroutine_function(message)),
        ("consumer", finished_future),
        ("async_consumer", lambda message: generator_function(message)),
        ("async_consumer", forgets_await),
        ("async_consumer", returns_task),
        ("async_consumer", finished_future),
    ],
)
def test_unfinished_work_fails_only_its_message(
    stream: Stream, api: str, handler: Callable[[rsc.Message], object]
) -> None:
    calls: list[str | None] = []

    def handle(message: rsc.Message) -> object:
        calls.append(message.key)
        return handler(message) if message.key == "a" else None

    stream.publish("ab")
    with running(getattr(stream, api)(max_deliveries=2), handle) as run:
        wait_until(stream.is_consumed)
        assert not run.done()
    [letter] = stream.dead_letters()
    assert b"a handler or callback returned" in b" ".join(letter.values())
    assert calls.count("a") == 2 and calls.count("b") == 1


def test_describes_an_error_whose_traceback_cannot_be_formatted() -> None:
    error = ModuleNotFoundError("no plugin", name="missing_package.plugin")
    error.add_note("while loading the plugins")
    assert _describe_exception(error).startswith("ModuleNotFoundError")


def test_recognizes_as_completed() -> None:
    async def main() -> None:
        with pytest.raises(TypeError, match="for loop"):
            check_result(asyncio.as_completed([]), is_async=True)

    asyncio.run(main())


def test_checks_the_values_beside_one_that_it_cannot_inspect() -> None:
    class Attributes(dict[str, object]):
        def __init__(self, **items: object) -> None:
            super().__init__(items)
            self.__dict__ = self

    class Unreadable(list[object]):
        def __iter__(self) -> Iterator[object]:
            raise RuntimeError("the session is closed")

    check_result([Attributes(values=[1], keys=2), Unreadable()], is_async=False)
    for result in Attributes(values=finished_future()), [Unreadable(), finished_future()]:
        with pytest.raises(TypeError, match="with Future"):
            check_result(result, is_async=False)


@pytest.mark.parametrize("is_async", [False, True])
def test_recognizes_unfinished_work(is_async: bool) -> None:
    with ThreadPool(1) as pool, concurrent.futures.ThreadPoolExecutor() as executor:
        for result in (
            map(str, "a"),
            filter(str, "a"),
            zip("a", map(str, "a"), strict=True),
            itertools.starmap(str, ["a"]),
            executor.map(str, "a"),
            pool.apply_async(str),
            pool.imap(str, "a"),
            [*[None] * 10_000, coroutine_function(0), coroutine_function(1)],
            {finished_future()},
            {finished_future(): "a"},
            frozendict(a=finished_future()),
            {"a": (coroutine_function(0),)}.values(),
            concurrent.futures.wait([concurrent.futures.Future[None]()], timeout=0),
        ):
            with pytest.raises(TypeError, match=f"returned {type(result).__name__}"):
                check_result(result, is_async=is_async)


def test_refuses_the_result_of_a_wait_because_it_can_hide_a_failure() -> None:
    with pytest.raises(TypeError, match="with Future"):
        check_result(concurrent.futures.wait([finished_future()]), is_async=False)


def test_accepts_ordinary_results() -> None:
    class AwaitableModel:
        def __await__(self) -> Iterator[None]:
            yield

    cycle: list[object] = []
    cycle.append(cycle)
    with contextlib.closing(sqlite3.connect(":memory:")) as database:
        cursor = database.execute("SELECT 1")
        for result in cursor, MagicMock(), MagicMock(spec=list), [{"id": 1}], "a", cycle:
            check_result(result, is_async=False)
        assert cursor.fetchall() == [(1,)]
    check_result([AwaitableModel()], is_async=True)


def run_all(kind: str, handlers: Any, **options: Any) -> None:
    if kind == "consumer":
        rsc.run_all(handlers, **options)
    else:
        asyncio.run(rsc.async_run_all(handlers, **options))


def test_refuses_two_handlers_for_one_group(
    stream: Stream, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    stream.publish("a")
    first, second = getattr(stream, kind)(), getattr(stream, kind)()
    # If the call is accepted, it returns at once.
    first.stop()
    second.stop()
    with pytest.raises(rsc.ConfigError, match="give each handler its own group"):
        run_all(kind, {first: print, second: repr})
    run_all(kind, {first: print, second: print})

    consumer = getattr(stream, kind)()
    with running(consumer, print):
        wait_until(stream.is_consumed)
        with pytest.raises(rsc.ConfigError), running(consumer, repr) as second_run:
            second_run.result(10)
    assert caplog.text.count("has two handlers") == 2


def test_warns_once_of_consumers_that_share_a_group(
    stream: Stream, new_stream: Callable[..., Stream], caplog: pytest.LogCaptureFixture
) -> None:
    warning = "two consumers of one group in this process"
    with Deployment(rsc=RSC, redis_server=REDIS_SERVER) as other_deployment:
        namesake = other_deployment.create_stream(stream.name, stream.group).consumer()
        with stream.consumer() as replaced, namesake, new_stream().consumer():
            replaced.stop()
            with stream.consumer():
                pass
            namesake.stop()
            rsc.run_all({replaced: print, namesake: lambda _: None})
    assert warning not in caplog.text
    with stream.consumer(), stream.consumer(), stream.consumer():
        pass
    assert caplog.text.count(warning) == 1


@pytest.mark.parametrize("returns_coroutine", [False, True])
def test_warns_once_of_a_plain_handler_that_blocks_the_loop(
    stream: Stream, caplog: pytest.LogCaptureFixture, returns_coroutine: bool
) -> None:
    stream.publish("abc")

    def handle(_: rsc.Message) -> object:
        time.sleep(0.05)
        return asyncio.sleep(0) if returns_coroutine else None

    with running(stream.async_consumer(), handle):
        wait_until(stream.is_consumed)
    assert caplog.text.count("blocked the event loop") == (0 if returns_coroutine else 1)


def test_run_raises_system_exit_of_a_handler(stream: Stream, kind: str) -> None:
    stream.publish("a")

    def handle(_: rsc.Message) -> None:
        raise SystemExit(3)

    consumer = getattr(stream, kind)(member_id="m")
    with pytest.raises(SystemExit, match="3"), running(consumer, as_kind(kind, handle)) as run:
        run.result(60)
    assert stream.pending() == 1 and stream.has_left("m")


def test_run_all_stops_the_other_consumers_before_it_raises(
    new_stream: Callable[..., Stream], kind: str
) -> None:
    healthy, fatal = new_stream(), new_stream()
    healthy.publish("a")

    def exit_program(_: list[rsc.Message]) -> None:
        raise SystemExit(3)

    handlers = {
        getattr(healthy, kind)(member_id="m"): lambda _: fatal.publish("a"),
        getattr(fatal, kind)(): exit_program,
    }
    with pytest.raises(SystemExit, match="3"):
        run_all(kind, handlers, max_messages=10)
    assert healthy.is_consumed() and healthy.has_left("m")


def divide_by_zero(message: rsc.Message) -> None:
    divmod(1, 0)


def test_logs_first_failure_and_dead_letter_as_errors(
    stream: Stream, caplog: pytest.LogCaptureFixture, kind: str
) -> None:
    caplog.set_level(logging.INFO, "rsc")
    stream.publish(["a\nb"])
    consumer = getattr(stream, kind)(max_deliveries=3, retry_delay=0.01)
    with running(consumer, as_kind(kind, divide_by_zero)):
        wait_until(stream.is_consumed)
    records = [record for record in caplog.records if "handler failed" in record.getMessage()]
    assert [record.levelname for record in records] == ["ERROR", "WARNING", "ERROR"]
    assert "dead-lettered" in records[-1].getMessage()
    names = {"stream": stream.name, "group": "g", "shard": f"{stream.name}:0", "key": "a\nb"}
    for record in records:
        assert record.name == "rsc.consumer"
        assert vars(record)["rsc_fields"].items() >= names.items()
        assert 'key="a\\nb" id=' in record.getMessage()
    tracebacks = [record.exc_info and record.exc_info[0] for record in records]
    assert tracebacks == [ZeroDivisionError, None, ZeroDivisionError]
    assert "assignment changed" in caplog.text and "shard assigned" not in caplog.text


def test_counts_the_failures_that_it_does_not_log(
    stream: Stream, caplog: pytest.LogCaptureFixture
) -> None:
    stream.publish([f"customer-{n}" for n in range(200)])

    def handle(message: rsc.Message) -> None:
        raise rsc.Permanent(f"cannot charge {message.key}")

    with running(stream.consumer(), handle):
        wait_until(stream.is_consumed)
    counts = [vars(record)["rsc_fields"].get("dead_letters", 0) for record in caplog.records]
    assert (caplog.text.count("will be dead-lettered"), sum(map(int, counts))) == (20, 180)
