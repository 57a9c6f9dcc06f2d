"""Publishing, and the arguments of both clients."""

import asyncio
import json
import math
import os
import pickle
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import pydantic
import pytest
from servers import free_port
from support import Stream, number

import rsc

PARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
URLS: dict[str, Any] = {"coordinator": "http://127.0.0.1:1", "redis": "redis://127.0.0.1:1"}


def test_round_trips_text_and_binary_data(stream: Stream) -> None:
    fields: rsc.Fields = [("text", "é"), (b"\xff", memoryview(b"\xfe")), ("json", {"a": 1})]
    with stream.producer() as producer, stream.consumer() as consumer:
        published = producer.publish(
            b"\x00\xff", None, fields=fields, traceparent=PARENT, tracestate="a=b"
        )
        assert producer.health().shard_count == 1
        with next(consumer) as message:
            assert published == rsc.Published(0, message.stream_key, message.id, message.entry_id)
            assert (message.traceparent, message.tracestate) == (PARENT, "a=b")
            assert (message.key, message.text("text")) == ("\x00\udcff", "é")
            assert message.data is None
            assert message.json("json") == {"a": 1} and "é" not in repr(message)
            for decode in message.text, message.json:
                with pytest.raises(rsc.DecodeError, match=message.id):
                    decode("\udcff")
        producer.publish_batch([message])
    (_, original), (_, copy) = stream.redis.xrange(published.stream_key)
    assert copy[b"\xff"] == b"\xfe" and copy.items() <= original.items()


def test_batch_error_can_be_pickled_and_a_closed_producer_raises(stream: Stream) -> None:
    with stream.producer(max_message_size=100) as producer:
        with pytest.raises(rsc.BatchPublishError) as batch:
            producer.publish_batch([("a", 0), ("a", "x" * 101)])
        assert producer.publish_batch([]) == []
    error = pickle.loads(pickle.dumps(batch.value))
    assert [type(result) for result in error.results] == [rsc.Published, rsc.InvalidMessageError]
    assert not error.is_retryable and error.may_be_published
    with pytest.raises(rsc.ProducerClosedError):
        producer.publish("a", 0)


def test_batch_stores_what_the_json_module_writes(stream: Stream) -> None:
    deep: Any = []
    for _ in range(40):
        deep = [deep]
    values = [
        {"text": "".join(map(chr, range(300))) + "\u2028😀", "": [None, True, False, (), {}]},
        [0, -(2**63), 2**63 - 1, 0.1, -0.0, 1e16, 1e-7, 5e-324],
        # The native encoder leaves each of these to Python, after it has written a part.
        [1, 2**64],
        {"a": 1, 2: 3},
        [1, signal.SIGINT],
        deep,
        "plain again",
    ]
    with stream.producer() as producer:
        published = producer.publish_batch(("a", value) for value in values)
    stored = [
        fields[b"data"].decode() for _, fields in stream.redis.xrange(published[0].stream_key)
    ]
    assert stored == [json.dumps(it, ensure_ascii=False, separators=(",", ":")) for it in values]


def test_batch_with_data_that_cannot_be_encoded_publishes_nothing(stream: Stream) -> None:
    cycle: list[object] = []
    cycle.append(cycle)
    with stream.producer() as producer:
        for wrong in math.nan, cycle:
            with pytest.raises(rsc.InvalidMessageError):
                producer.publish_batch([*(("a", n) for n in range(5_000)), ("a", wrong)])
        published = producer.publish("a", 0)
    assert stream.redis.xlen(published.stream_key) == 1


def test_batch_must_be_an_iterable_of_messages() -> None:
    class Order(pydantic.BaseModel):
        amount: int = 12

    wrong_batches: list[Any] = [Order(), ("ab", {"n": 0}), {"ab": 0}, "ab", rsc.Message("a", 0)]
    for batch in wrong_batches:
        with pytest.raises(TypeError):
            rsc.Producer("orders", **URLS).publish_batch(batch)


def test_starts_again_after_a_failed_start(urls: tuple[str, str], new_stream: Any) -> None:
    producer = rsc.Producer("late", coordinator=urls[0], redis=urls[1])
    with pytest.raises(rsc.RejectedError, match="NOT_FOUND"):
        producer.publish("a", 0)
    new_stream(name="late")
    with producer:
        producer.publish("a", 0)


def test_threads_share_a_producer(stream: Stream) -> None:
    def publish(key: int) -> list[str]:
        return [producer.publish(key, n).entry_id for n in range(50)]

    with stream.producer() as producer, ThreadPoolExecutor() as pool:
        ids = list(pool.map(publish, range(4)))
    entries = stream.redis.xrange(f"{stream.name}:0")
    for key in range(4):
        stored = [id.decode() for id, fields in entries if int(fields[b"rsc-key"]) == key]
        assert stored == ids[key]


def test_signal_interrupts_a_publish(stream: Stream) -> None:
    unreachable = f"redis://127.0.0.1:{free_port()}"
    previous = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    try:
        with stream.producer(redis=unreachable, publish_timeout=100) as producer:
            with pytest.raises(KeyboardInterrupt):
                threading.Timer(0.2, os.kill, [os.getpid(), signal.SIGUSR1]).start()
                producer.publish("a", 0)
    finally:
        signal.signal(signal.SIGUSR1, previous)


def test_concurrent_publishes_keep_their_order_when_some_are_cancelled(stream: Stream) -> None:
    async def main() -> list[int]:
        # The first call starts the producer, and the others have to wait for that.
        producer = rsc.AsyncProducer(stream.name, **stream.urls)
        tasks = [asyncio.create_task(producer.publish("a", n)) for n in range(90)]
        await asyncio.sleep(0)
        for task in tasks[::3]:
            task.cancel()
        await asyncio.wait(tasks)
        await producer.close()
        return [n for n, task in enumerate(tasks) if not task.cancelled() and task.result()]

    confirmed = asyncio.run(main())
    stored = [int(fields[b"data"]) for _, fields in stream.redis.xrange(f"{stream.name}:0")]
    assert len(confirmed) >= 60 and set(confirmed) <= set(stored) and stored == sorted(set(stored))


def test_failure_stops_its_key_in_calls_that_wait_for_the_start(stream: Stream) -> None:
    fence = f"{stream.name}:fence:{{{stream.name}:0}}"

    async def main() -> list[bool]:
        producer = rsc.AsyncProducer(stream.name, **stream.urls)
        tasks = [asyncio.create_task(producer.publish("key", n)) for n in range(5_000)]
        # The shard is full only until the first call fails.
        stream.redis.hset(fence, "fullAt", 1)
        await asyncio.wait(tasks[:1])
        stream.redis.hdel(fence, "fullAt")
        await asyncio.wait(tasks)
        await producer.close()
        return [task.exception() is None for task in tasks]

    are_published = asyncio.run(main())
    assert are_published == sorted(are_published, reverse=True)


@pytest.mark.parametrize(
    ("name", "value", "error"),
    [
        ("coordinator", 8080, TypeError),
        ("coordinator", [b"http://a"], TypeError),
        ("redis", 6379, TypeError),
        ("credentials", ("user", "secret"), TypeError),
        ("concurrency", "4", TypeError),
        ("concurrency", True, TypeError),
        ("concurrency", 2**64, rsc.ConfigError),
        ("max_deliveries", -1, rsc.ConfigError),
        ("retry_delay", "1s", TypeError),
        ("retry_delay", math.nan, rsc.ConfigError),
        ("retry_delay", timedelta(seconds=-1), rsc.ConfigError),
        ("retry_delay", 0, rsc.ConfigError),
        ("order", "keys", rsc.ConfigError),
        ("on_lost", 1, TypeError),
        ("on_lost", asyncio.sleep, TypeError),
        ("coordinator", "ftp://a", rsc.ConfigError),
        ("member_id", "", rsc.ConfigError),
        ("member_id", "\ud800", rsc.ConfigError),
    ],
)
def test_names_the_invalid_setting(name: str, value: object, error: type[Exception]) -> None:
    with pytest.raises(error, match=name):
        rsc.Consumer("orders", "g", **{**URLS, name: value}).start()


@pytest.mark.parametrize(
    ("key", "fields"),
    [
        (True, {"n": "0"}),
        (1.5, {"n": "0"}),
        (None, {"n": "0"}),
        ("a", {"n": None}),
        ("a", {0: "0"}),
        ("a", "n0"),
        ("a", ["n0"]),
    ],
)
def test_rejects_messages_of_the_wrong_type(key: Any, fields: Any) -> None:
    with pytest.raises(TypeError, match="must be"):
        rsc.Producer("orders", **URLS).publish(key, fields=fields)


def test_accepts_huge_limits(stream: Stream) -> None:
    forever = dict.fromkeys(["command_timeout"], math.inf)
    redis = rsc.RedisSettings(stream.urls["redis"], connect_timeout=timedelta.max)
    with stream.producer(redis=redis, publish_timeout=10**400, **forever) as producer:
        producer.publish("a", 0)
    forever |= dict.fromkeys(["handler_timeout", "drain_timeout", "max_retry_delay"], math.inf)
    forever["handoff_wait"] = math.inf
    with stream.consumer(redis=redis, max_buffer_bytes=2**63 - 1, **forever) as consumer:
        assert number(consumer.receive(2**63 - 1, timeout=math.inf)[0]) == 0


def test_names_the_argument_of_an_invalid_url() -> None:
    with pytest.raises(rsc.ConfigError, match="^redis: not a redis URL"):
        rsc.Producer("orders", coordinator="http://a", redis="localhost").start()


def test_omits_secrets_from_reprs_and_errors() -> None:
    redis = rsc.RedisSettings("redis://:secret@a:port", password="secret")
    credentials = rsc.Credentials.login("user", "secret")
    consumer = rsc.Consumer(
        "orders", "g", coordinator="http://u:secret@a", redis=redis, credentials=credentials
    )
    with pytest.raises(rsc.ConfigError, match="^redis: ") as error:
        consumer.start()
    shown = [redis, credentials, rsc.Credentials.token("secret"), consumer, error.value]
    assert "secret" not in repr(shown)
