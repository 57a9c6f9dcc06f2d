"""Compares the consumers with a plain redis-py `XREADGROUP` and `XACK` loop.

Run it with `scripts/python bench`. Every contender reads the same backlog in its own group, and
reads each message's payload. The clock runs from the first message to the last acknowledgement.
Exits with code 1 if a consumer misses its target.
"""

import argparse
import asyncio
import statistics
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import redis
from servers import REDIS_SERVER, RSC, http
from support import AUDIT, Stream

import rsc
from rsc.testing import Deployment

SHARDS, KEYS, BATCH, PAYLOAD = 12, 5_000, 128, b"x" * 100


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
            meter.add(sum(len(fields[b"payload"]) for _, fields in entries))
            stream.redis.xack(key, group, *(entry_id for entry_id, _ in entries))
    meter.end()
    return meter


def consume(stream: Stream, group: str, messages: int, is_async: bool, is_batch: bool) -> Meter:
    meter = Meter(messages, lambda: consumer.stop())
    # `on_revoked` runs once Redis has confirmed the shard's last acknowledgement.
    kind: Any = rsc.AsyncConsumer if is_async else rsc.Consumer
    consumer = kind(stream.name, group, **stream.urls, on_revoked=meter.end)

    def single(message: rsc.Message) -> None:
        meter.add(len(message.fields["payload"]))

    def batch(messages: list[rsc.Message]) -> None:
        meter.add(sum(len(message.fields["payload"]) for message in messages))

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


def measure(stream: Stream, messages: int, rounds: int) -> dict[str, float]:
    """Returns each contender's median rate. They take turns, so that noise affects all alike."""
    with stream.producer() as producer:
        for first in range(0, messages, 500):
            numbers = range(first, min(first + 500, messages))
            producer.publish_batch((str(n % KEYS), {"payload": PAYLOAD}) for n in numbers)
    rates: dict[str, list[float]] = {name: [] for name, _, _ in CONTENDERS}
    for index, (name, run, _) in enumerate(CONTENDERS * rounds):
        group = f"run{index}"
        http(f"{stream.api}/groups/{group}", {"startPosition": "earliest", **AUDIT})
        meter = run(stream, group, messages)
        assert meter.remaining == 0 and stream.pending(group) == 0, f"{name} did not finish"
        rates[name].append(messages / (meter.ended - meter.started))
    return {name: statistics.median(values) for name, values in rates.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--messages", type=int, default=200_000)
    parser.add_argument("--rounds", type=int, default=3)
    arguments = parser.parse_args()
    with Deployment(rsc=RSC, redis_server=REDIS_SERVER) as deployment:
        rates = measure(Stream(deployment, shards=SHARDS), arguments.messages, arguments.rounds)
    parser_name = "hiredis" if redis.utils.HIREDIS_AVAILABLE else "its Python parser"
    print(f"{arguments.messages:,} messages; redis-py {redis.__version__} with {parser_name}\n")
    print("| Consumer | Messages per second | Of the loop | Target |\n| --- | ---: | ---: | ---: |")
    missed = []
    for name, _, target in CONTENDERS:
        ratio = rates[name] / rates[BASELINE]
        verdict = f"{target:.0%}, {'met' if ratio >= target else 'MISSED'}" if target else ""
        print(f"| {name} | {rates[name]:,.0f} | {ratio:.0%} | {verdict} |")
        if target and ratio < target:
            missed.append(name)
    if missed:
        sys.exit(f"error: missed the target: {', '.join(missed)}")


if __name__ == "__main__":
    main()
