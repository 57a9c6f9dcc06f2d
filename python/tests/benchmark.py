"""Compares the consumers and the producer with plain redis-py loops.

Run it with `scripts/python bench`. Every consumer reads the same backlog in its own group, and
parses each message's data. The clock runs from the first message to the last acknowledgement.
A publisher waits for each message before it sends the next.
A missed target is printed for `scripts/bench`, and is not an error.
"""

import argparse
import asyncio
import json
import statistics
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import redis
from servers import REDIS_SERVER, RSC, http
from support import AUDIT, Stream

import rsc
from rsc.testing import Deployment

SHARDS, KEYS, BATCH, PAYLOAD = 12, 5_000, 128, "x" * 100


class Meter:
    """Counts payload bytes, and calls `stop` after the last message."""

    def __init__(self, messages: int, stop: Callable[[], None]) -> None:
        self.remaining, self.stop = messages * len(PAYLOAD), stop
        self.started = self.ended = 0.0

    def add(self, size: int) -> None:
        self.started = self.started or time.perf_counter()
        self.remaining -= size
        if self.remaining == 0:
            self.stop()

    def end(self, _: object = None) -> None:
        self.ended = time.perf_counter()


def plain_loop(stream: Stream, group: str, messages: int) -> Meter:
    meter = Meter(messages, lambda: None)
    shards = {f"{stream.name}:{shard}": ">" for shard in range(SHARDS)}
    while meter.remaining:
        for key, entries in stream.redis.xreadgroup(group, "plain", shards, count=BATCH):
            meter.add(sum(len(json.loads(fields[b"data"])["payload"]) for _, fields in entries))
            stream.redis.xack(key, group, *(entry_id for entry_id, _ in entries))
    meter.end()
    return meter


def consume(stream: Stream, group: str, messages: int, is_async: bool, is_batch: bool) -> Meter:
    meter = Meter(messages, lambda: consumer.stop())
    # `on_revoked` runs once Redis has confirmed the shard's last acknowledgement.
    kind: Any = rsc.AsyncConsumer if is_async else rsc.Consumer
    consumer = kind(stream.name, group, **stream.urls, on_revoked=meter.end)

    def single(message: rsc.Message) -> None:
        meter.add(len(message.data["payload"]))

    def batch(messages: list[rsc.Message]) -> None:
        meter.add(sum(len(message.data["payload"]) for message in messages))

    async def single_async(message: rsc.Message) -> None:
        single(message)

    async def batch_async(messages: list[rsc.Message]) -> None:
        batch(messages)

    if is_batch:
        run = consumer.run_batches(batch_async if is_async else batch, BATCH)
    else:
        run = consumer.run(single_async if is_async else single)
    if is_async:
        asyncio.run(run)
    return meter


BASELINE = "plain redis-py loop"
# The name, the function and the target as a multiple of the baseline.
CONTENDERS: list[tuple[str, Callable[[Stream, str, int], Meter], float | None]] = [
    (BASELINE, plain_loop, None),
    ("Consumer.run_batches", partial(consume, is_async=False, is_batch=True), 1),
    ("AsyncConsumer.run_batches", partial(consume, is_async=True, is_batch=True), 1),
    ("Consumer.run", partial(consume, is_async=False, is_batch=False), 0.5),
    ("AsyncConsumer.run", partial(consume, is_async=True, is_batch=False), 0.5),
]
PUBLISH = "Producer.publish"
# The number of messages that a publisher sends before the other has its turn.
TURN = 1_000


def measure_consumers(stream: Stream, messages: int, rounds: int) -> dict[str, float]:
    """Returns each contender's median rate. They take turns, so that noise affects all alike."""
    with stream.producer() as producer:
        for first in range(0, messages, 500):
            numbers = range(first, min(first + 500, messages))
            producer.publish_batch((n % KEYS, {"payload": PAYLOAD}) for n in numbers)
    rates: dict[str, list[float]] = {name: [] for name, _, _ in CONTENDERS}
    for index, (name, run, _) in enumerate(CONTENDERS * rounds):
        group = f"run{index}"
        http(f"{stream.api}/groups/{group}", {"startPosition": "earliest", **AUDIT})
        meter = run(stream, group, messages)
        assert meter.remaining == 0 and stream.pending(group) == 0, f"{name} did not finish"
        rates[name].append(messages / (meter.ended - meter.started))
    return {name: statistics.median(values) for name, values in rates.items()}


def rate_of(publish: Callable[[int], object], messages: int) -> float:
    started = time.perf_counter()
    for n in range(messages):
        publish(n)
    return messages / (time.perf_counter() - started)


def measure_publishers(stream: Stream, messages: int) -> dict[str, float]:
    """Returns each publisher's median rate over many short turns. Only ours encodes JSON."""
    data = {"payload": PAYLOAD}
    fields = {"data": json.dumps(data)}
    plain_rates, rates = [], []
    with stream.producer() as producer:
        for _ in range(max(messages // TURN, 1)):
            plain_rates.append(rate_of(lambda n: stream.redis.xadd(f"x{n % SHARDS}", fields), TURN))
            rates.append(rate_of(lambda n: producer.publish(n, data), TURN))
    return {BASELINE: statistics.median(plain_rates), PUBLISH: statistics.median(rates)}


def report(title: str, rates: dict[str, float]) -> None:
    """Prints a table, and the contenders that missed their target."""
    targets = {name: target for name, _, target in CONTENDERS}
    print(f"\n| {title} | Messages per second | Of the loop | Target |")
    print("| --- | ---: | ---: | ---: |")
    for name, rate in rates.items():
        ratio = rate / rates[BASELINE]
        target = targets.get(name)
        target_text = f"{target:.0%}" if target else ""
        print(f"| {name} | {rate:,.0f} | {ratio:.0%} | {target_text} |")
        if target and ratio < target:
            print(f"missed target: Python {name} | {ratio:.1%} | at least {target_text}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--messages", type=int, default=200_000, help="the backlog to consume")
    parser.add_argument("--rounds", type=int, default=3, help="0 skips the consumers")
    parser.add_argument("--publishes", type=int, default=30_000)
    arguments = parser.parse_args()
    parser_name = "hiredis" if redis.utils.HIREDIS_AVAILABLE else "its Python parser"
    print(f"redis-py {redis.__version__} with {parser_name}")
    with Deployment(rsc=RSC, redis_server=REDIS_SERVER) as deployment:
        rates = measure_publishers(Stream(deployment, shards=SHARDS), arguments.publishes)
        report("Publisher", rates)
        if arguments.rounds:
            stream = Stream(deployment, shards=SHARDS)
            rates = measure_consumers(stream, arguments.messages, arguments.rounds)
            report("Consumer", rates)


if __name__ == "__main__":
    main()
