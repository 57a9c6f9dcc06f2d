"""The pull API, cancellation and event loops."""

import asyncio
import gc
import random
from concurrent.futures import Future

import pytest
from servers import wait_until
from support import Stream, in_thread, number

import rsc


def test_settles_deliveries(stream: Stream) -> None:
    stream.publish("aa")
    with stream.consumer() as consumer:
        [delivery] = consumer.receive(10)
        assert consumer.receive(10, timeout=0.1) == []
        delivery.release()
        with pytest.raises(RuntimeError, match="already settled"):
            delivery.ack()
        consumer.receive()[0].fail("first")
        with pytest.raises(KeyError), next(consumer) as delivery:
            assert (delivery.delivery_count, delivery.last_error) == (2, "first")
            raise KeyError("second")
        # An unreferenced delivery counts as a failure.
        assert consumer.receive()[0].last_error == "KeyError: 'second'"
        deliveries = consumer.receive(10, in_order=True)
        assert (number(deliveries[0]), deliveries[0].delivery_count) == (0, 4)
        deliveries[0].ack()
        for delivery in consumer:
            with delivery:
                assert consumer.owned_shards == [0] and consumer.health().is_ok
                consumer.stop()
    assert stream.is_consumed() and not consumer.health().is_ok
    with pytest.raises(rsc.ClosedError):
        consumer.receive()


def test_close_releases_the_callers_deliveries_and_waits_for_others(stream: Stream) -> None:
    stream.publish("ab")
    with stream.consumer(drain_timeout=200) as consumer:
        [own], [other] = consumer.receive(), in_thread(consumer.receive).result()

        def finish() -> None:
            wait_until(lambda: not own.is_current and not consumer.owned_shards)
            other.ack()

        finishing = in_thread(finish)
    finishing.result()
    assert stream.pending() == 1
    with pytest.raises(rsc.ShardLostError):
        own.ack()


@pytest.mark.parametrize("max_deliveries", [None, 1])
def test_cancelled_receive_loses_and_counts_nothing(
    stream: Stream, max_deliveries: int | None
) -> None:
    async def main() -> None:
        received: list[int] = []
        cancelled = 0
        async with (
            stream.async_consumer(max_deliveries=max_deliveries) as consumer,
            rsc.AsyncProducer(stream.name, **stream.urls) as producer,
        ):
            for n in range(150):
                task = asyncio.create_task(consumer.receive())
                await asyncio.sleep(0.001)
                await producer.publish("a", n)
                await asyncio.sleep(random.choice([0, 0.0005]))
                # Let Rust finish the receive while the event loop cannot collect it.
                in_thread(lambda: random.choice([0, stream.pending()])).result()
                cancelled += task.cancel()
                await asyncio.wait([task])
                [delivery] = (
                    await consumer.receive(timeout=30) if task.cancelled() else task.result()
                )
                assert (delivery.delivery_count, delivery.last_error) == (1, None)
                received.append(number(delivery))
                delivery.ack()
        assert received == list(range(150)) and cancelled > 10

    asyncio.run(main())
    assert stream.is_consumed() and not stream.dead_letters()


def test_shares_clients_between_event_loops(stream: Stream) -> None:
    revoked: list[rsc.Shard] = []
    consumer = stream.async_consumer(on_assigned=lambda _: None, on_revoked=revoked.append)
    producer = rsc.AsyncProducer(stream.name, **stream.urls)

    async def exchange(numbers: range) -> list[int]:
        await asyncio.gather(*(producer.publish(str(n), n) for n in numbers))
        received = []
        async for delivery in consumer:
            with delivery:
                received.append(number(delivery))
            if len(received) == len(numbers):
                break
        return received

    received = asyncio.run(exchange(range(10)))
    loops = [
        in_thread(lambda: asyncio.run(exchange(range(10, 100)))),
        in_thread(lambda: asyncio.run(exchange(range(100, 200)))),
    ]
    assert sorted(received + loops[0].result() + loops[1].result()) == list(range(200))
    asyncio.run(producer.close())
    asyncio.run(consumer.close())
    assert len(revoked) == 1 and stream.is_consumed()


def test_waiting_loop_takes_over_the_callbacks(stream: Stream) -> None:
    consumer = stream.async_consumer(on_assigned=lambda _: None)

    async def start_other_loop() -> Future[list[rsc.Delivery]]:
        await consumer.start()
        await asyncio.to_thread(wait_until, lambda: consumer.owned_shards == [0])
        waiting = in_thread(lambda: asyncio.run(consumer.receive(timeout=30)))
        assert await consumer.receive(timeout=0.2) == []
        return waiting

    waiting = asyncio.run(start_other_loop())
    stream.scale(2)
    stream.redis.xadd(f"{stream.name}:1", {"data": "7"})
    [delivery] = waiting.result()
    delivery.ack()
    asyncio.run(consumer.close())


def test_unreferenced_consumer_leaves(stream: Stream) -> None:
    consumer = stream.consumer(member_id="m", on_revoked=lambda _: None)
    consumer.start()
    wait_until(lambda: "m" in stream.members())
    del consumer
    gc.collect()
    wait_until(lambda: stream.has_left("m"))
