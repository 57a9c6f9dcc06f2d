"""The bindings of `Group`. The Rust tests cover its requests."""

import asyncio
import time
from datetime import UTC, datetime

import pytest
from servers import Servers, wait_until
from support import Program, Stream, running

import rsc
from rsc.testing import Deployment


def fail(message: rsc.Message) -> None:
    raise ValueError("the endpoint is down")


def test_discards_a_backlog_without_a_consumer(deployment: Deployment) -> None:
    stream = deployment.create_stream("discard")
    stream.publish(7, "event")

    async def main() -> None:
        async with stream.async_group_client() as group:
            status = await group.key_status(7)
            assert (status.state, status.waiting) == ("UNKNOWN", None)
            skipped = await group.skip(7, backlog=True, discard=True, reason="test")
            assert not skipped.is_finished
        with pytest.raises(rsc.ClosedError):
            await group.retry(7)

    asyncio.run(main())
    stream.consume(fail, timeout=45)
    assert stream.dead_letters() == []


def test_status_has_the_error_and_aware_times(stream: Stream) -> None:
    stream.publish("a")
    group = rsc.Group(stream.name, stream.group, **stream.urls)
    with group, running(stream.consumer(retry_delay=300, max_retry_delay=300), fail):
        wait_until(lambda: group.key_status("a").state == "FAILING")
        status = group.key_status("a")
    assert status.last_error == "ValueError: the endpoint is down"
    assert status.oldest_published_at and status.next_attempt_at
    assert status.oldest_published_at < datetime.now(UTC) < status.next_attempt_at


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
    assert rsc.Message("k", entry_id="1577934245006-3").published_at == earlier
