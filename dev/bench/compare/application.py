"""The application in Python, on rsc or FastStream. trial.py describes its input and output.

Usage: python application.py rsc|faststream publish|flood|consume
"""

import asyncio
import contextlib
import json
import os
import sys
import time
from collections.abc import Awaitable, Callable

CONCURRENCY = int(os.environ["CONCURRENCY"])
TENANT_SEPARATOR = os.environ["TENANT_SEPARATOR"]
PROGRESS_EVERY = 1_000

handled = 0


def report(*event: object) -> None:
    print(json.dumps(event), flush=True)


async def handle(order: dict) -> None:
    global handled
    sent_at = order.get("sentAt")
    started_at = sent_at and time.time()
    if "seconds" in order:
        await asyncio.sleep(order["seconds"])
    if "fails" in order:
        raise RuntimeError("this release cannot handle the order")
    if sent_at:
        report("probe", sent_at, started_at)
    handled += 1
    if handled == 1 or handled % PROGRESS_EVERY == 0:
        report("progress", handled, time.time())


async def publish_input(role: str, publish: Callable[[list], Awaitable[object]]) -> None:
    for line in sys.stdin:
        batch = list(map(tuple, json.loads(line)))
        await publish(batch)
        published = len(batch)
        while role == "flood":
            report("progress", published, time.time())
            await publish(batch)
            published += len(batch)


async def run_rsc(role: str) -> None:
    import rsc

    if role != "consume":
        async with rsc.AsyncProducer("orders") as producer:
            await publish_input(role, producer.publish_batch)
        return
    options: dict[str, object] = {"concurrency": CONCURRENCY}
    # The package of an older commit may lack this option.
    if TENANT_SEPARATOR:
        options["tenant_separator"] = TENANT_SEPARATOR
    async with rsc.AsyncConsumer("orders", "billing", **options) as consumer:
        await consumer.run(lambda message: handle(message.data))


async def run_faststream(role: str) -> None:
    from faststream import AckPolicy
    from faststream.redis import RedisBroker, StreamSub
    from redis import ResponseError

    # By default, it logs two lines for each message.
    broker = RedisBroker(os.environ["RSC_REDIS_URL"], logger=None)
    redis = await broker.connect()

    async def publish(batch: list) -> None:
        async with redis.pipeline(transaction=False) as pipeline:
            # FastStream has no keys on Redis.
            for _key, order in batch:
                await broker.publish(order, stream="orders", pipeline=pipeline)
            await pipeline.execute()

    if role != "consume":
        await publish_input(role, publish)
        return
    # A group that FastStream creates would skip the backlog.
    with contextlib.suppress(ResponseError):
        await redis.xgroup_create("orders", "billing", id="0", mkstream=True)
    member = {"group": "billing", "consumer": str(os.getpid())}
    new = StreamSub("orders", **member, max_records=CONCURRENCY)
    # This one claims the messages of failed calls and of dead consumers.
    abandoned = StreamSub("orders", **member, min_idle_time=5_000)
    for stream in new, abandoned:
        subscribe = broker.subscriber(
            stream=stream, max_workers=CONCURRENCY, ack_policy=AckPolicy.NACK_ON_ERROR
        )
        subscribe(handle)
    await broker.start()
    await asyncio.Event().wait()


if __name__ == "__main__":
    system, role = sys.argv[1:]
    asyncio.run({"rsc": run_rsc, "faststream": run_faststream}[system](role))
