"""The bindings of `Group`. The Rust tests cover its requests."""

import asyncio
import contextlib
import time
from datetime import UTC, datetime, timedelta

import pytest
from servers import Servers, free_port, wait_until
from support import Program, Stream, running

import rsc
from rsc.testing import Deployment

KEY = b"caf\xe9"


def fail(message: rsc.Message) -> None:
    raise ValueError("the endpoint is down")


def test_group_acts_on_a_binary_key(deployment: Deployment) -> None:
    stream = deployment.create_stream("binary-key")
    started = datetime.now(UTC) - timedelta(seconds=1)
    published = [stream.publish(KEY, number) for number in range(3)]
    with (
        stream.group_client() as group,
        running(stream.consumer(retry_delay=300, max_retry_delay=300), fail),
    ):
        wait_until(lambda: group.key_status(KEY).state == "FAILING")
        # The first report can be stored before the later messages have been read.
        wait_until(lambda: group.key_status(KEY).waiting == 3)
        status = group.key_status(KEY)
        assert (status.waiting, status.last_error) == (3, "ValueError: the endpoint is down")
        assert status.oldest_published_at and status.next_attempt_at
        assert started < status.oldest_published_at < datetime.now(UTC) < status.next_attempt_at

        assert group.retry(KEY).count == 1
        wait_until(lambda: group.key_status(KEY).attempts == 2)
        assert group.skip(KEY, backlog=True).count == 3
        stream.wait_until_consumed(45)
        first, second = group.dead_letters(KEY, limit=2)
        assert (first.id, first.data, second.data) == (published[0].id, 0, 1)
        assert (first.published_at, list(first.fields)) == (status.oldest_published_at, ["data"])
        assert group.redrive(KEY) == 3
    with pytest.raises(rsc.ClosedError):
        group.retry(KEY)


def test_async_group_has_the_same_calls(deployment: Deployment) -> None:
    stream = deployment.create_stream("async-group")
    stream.publish(7, "event")

    async def main() -> None:
        async with stream.async_group_client() as group:
            status = await group.key_status(7)
            assert (status.state, status.waiting) == ("UNKNOWN", None)
            assert (await group.retry(7)).count == 0
            skipped = await group.skip(7, backlog=True, discard=True, reason="test")
            assert not skipped.is_finished
            assert await group.dead_letters(7) == []
            assert await group.redrive(7) == 0

    asyncio.run(main())
    stream.consume(fail, timeout=45)


@pytest.mark.parametrize("is_async", [False, True])
def test_cancel_stops_the_handler_without_a_warning(
    deployment: Deployment, caplog: pytest.LogCaptureFixture, is_async: bool
) -> None:
    stream = deployment.create_stream(f"cancel-{is_async}")
    started: list[str] = []
    returned: list[str] = []

    def handle(message: rsc.Message) -> None:
        started.append(message.data)
        wait_until(lambda: message.data == "next" or not message.is_current)
        returned.append(message.data)

    async def handle_async(message: rsc.Message) -> None:
        started.append(message.data)
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(0 if message.data == "next" else 300)
        returned.append(message.data)

    consumer = stream.async_consumer() if is_async else stream.consumer()
    with stream.group_client() as group, running(consumer, handle_async if is_async else handle):
        stream.publish("chat", "stopped")
        wait_until(lambda: started == ["stopped"])
        group.skip("chat", backlog=True, cancel=True)
        stream.publish("chat", "next")
        stream.wait_until_consumed(45)
        assert [letter.data for letter in group.dead_letters("chat")] == ["stopped"]
    assert started == returned == ["stopped", "next"]
    warnings = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    assert not [warning for warning in warnings if "chat" in warning]


def test_timeout_still_cancels_a_handler_that_hangs_after_a_cancel(deployment: Deployment) -> None:
    stream = deployment.create_stream("cancel-and-hang")

    async def handle(message: rsc.Message) -> None:
        try:
            group.skip("chat", backlog=True, cancel=True)
            await asyncio.sleep(300)
        finally:
            await asyncio.sleep(300)

    consumer = stream.async_consumer(handler_timeout=6)
    with stream.group_client() as group, running(consumer, handle):
        stream.publish("chat", "stopped")
        stream.wait_until_consumed(45)


def test_group_errors_name_their_cause(stream: Stream) -> None:
    with pytest.raises(rsc.RejectedError, match="GROUP_NOT_FOUND"):
        rsc.Group(stream.name, "missing", **stream.urls).key_status("k")
    with pytest.raises(rsc.RejectedError, match="reason"):
        rsc.Group(stream.name, "g", **stream.urls).skip("k", backlog=True, discard=True)
    with pytest.raises(rsc.ConfigError), rsc.Group(stream.name, "g", coordinator="nowhere"):
        pass
    unreachable = f"http://127.0.0.1:{free_port()}"
    with pytest.raises(rsc.CoordinatorError, match=unreachable):
        rsc.Group(stream.name, "g", coordinator=unreachable, timeout=0.1).key_status("k")


def test_group_connects_again_in_a_forked_child(servers: Servers, stream: Stream) -> None:
    source = """
        group = rsc.Group(*ARGS, coordinator=URLS["coordinator"])
        group.key_status("k")
        if os.fork() == 0:
            print("child", group.key_status("k").state)
            os._exit(0)
        os.wait()
        print("parent", group.key_status("k").state)
    """
    assert "child UNKNOWN\nparent UNKNOWN" in Program.start(servers, stream, source).finish()


def test_constructed_message_has_a_publish_time() -> None:
    assert rsc.Message("k").published_at.timestamp() == pytest.approx(time.time(), abs=60)
    earlier = datetime(2020, 1, 2, 3, 4, 5, 6000, UTC)
    assert rsc.Message("k", published_at=earlier).published_at == earlier
    assert rsc.Message("k", id="1577934245006-3").published_at == earlier
