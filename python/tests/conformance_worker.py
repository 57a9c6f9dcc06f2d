"""The conformance worker (docs/internals/delivery-tests.md). Its argument is the API."""

import asyncio
import contextlib
import itertools
import json
import math
import os
import re
import sys
import threading
import time
from base64 import b64decode, b64encode
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import rsc

IS_ASYNC = sys.argv[1] == "async"
calls = itertools.count()
output = threading.Lock()
consumer: Any = None
# The producer whose calls the worker makes without waiting for them, and their outcomes.
shared_producer: Any = None
outcomes: list[Future[object]] = []
publishers = ThreadPoolExecutor()


def log(**line: object) -> None:
    with output:
        print(json.dumps(line), flush=True)


def finish(result: Any) -> Any:
    return asyncio.run(result) if IS_ASYNC else result


def describe(message: rsc.Message) -> dict[str, object]:
    return {
        "id": message.id,
        "entryId": message.entry_id,
        "key": b64encode((message.key or "").encode(errors="surrogateescape")).decode(),
        "data": message.data,
        "fields": {name: b64encode(value).decode() for name, value in message.fields.items()},
        "deliveryCount": message.delivery_count,
        "lastError": message.last_error,
        "traceparent": message.traceparent,
    }


def follow_action(message: rsc.Message) -> Iterator[bool]:
    """Yields for each pause whether the handler is to go on after a cancellation."""
    action = json.loads(message.fields.get("action", "{}"))

    def is_due() -> bool:
        is_early = message.delivery_count <= action.get("times", math.inf)
        return is_early and not os.path.exists(action.get("gate", ""))

    deadline = time.monotonic() + action.get("waitMs", 0) / 1000
    while is_due() and time.monotonic() < deadline:
        yield action.get("isStubborn", False)
    match is_due() and action.get("outcome"):
        case "permanent":
            raise RuntimeError("cannot bill") from rsc.Permanent("no account")
        case "declined":
            raise rsc.Declined(0.3)
        case "fail":
            raise RuntimeError("out of stock \ud800")


def closes(messages: list[rsc.Message]) -> bool:
    return any("closes" in json.loads(it.fields.get("action", "{}")) for it in messages)


@contextlib.contextmanager
def logged(messages: list[rsc.Message]) -> Iterator[dict[str, object]]:
    ended: dict[str, object] = {"call": next(calls), "end": "returned"}
    log(started={"call": ended["call"], "messages": [describe(message) for message in messages]})
    try:
        yield ended
    except Exception:
        ended["end"] = "threw"
        raise
    finally:
        log(ended=ended)


def handle(messages: list[rsc.Message]) -> None:
    with logged(messages) as ended:
        for is_stubborn in itertools.chain(*map(follow_action, messages)):
            time.sleep(0.02)
            if not messages[0].is_current:
                ended["end"] = "cancelled"
                if not is_stubborn:
                    return
        if closes(messages):
            consumer.close()


async def handle_async(messages: list[rsc.Message]) -> None:
    with logged(messages) as ended:
        for is_stubborn in itertools.chain(*map(follow_action, messages)):
            try:
                await asyncio.sleep(0.02)
            except asyncio.CancelledError:
                ended["end"] = "cancelled"
                if not is_stubborn:
                    raise
        if closes(messages):
            await consumer.close()


def consume(group: str, options: Any, batches: Any) -> object:
    global consumer
    consumer = (rsc.AsyncConsumer if IS_ASYNC else rsc.Consumer)("orders", group, **options)
    if batches:
        handler = handle_async if IS_ASYNC else handle
        per_key = batches.get("perKey", False)
        report = finish(consumer.run_batches(handler, batches["maxMessages"], per_key=per_key))
    else:
        report = finish(consumer.run(lambda it: handle_async([it]) if IS_ASYNC else handle([it])))
    return {"drained": report.drained, "abandoned": report.abandoned}


def publish(command: Any, options: Any) -> object:
    stream = command.get("stream", "orders")
    producer: Any = (rsc.AsyncProducer if IS_ASYNC else rsc.Producer)(stream, **options)
    first, *others = command["messages"]
    try:
        if others:
            pairs = [(b64decode(given["key"]), given["data"]) for given in command["messages"]]
            return finish(producer.publish_batch(pairs))
        fields = {name: b64decode(value) for name, value in first["fields"].items()}
        extras = {"fields": fields, "traceparent": command.get("traceparent")}
        published = finish(producer.publish(b64decode(first["key"]), first["data"], **extras))
        ids = {"id": published.id, "entryId": published.entry_id}
        return [{"shard": published.shard, "streamKey": published.stream_key, **ids}]
    finally:
        finish(producer.close())


def begin_publish(command: Any, options: Any) -> object:
    global shared_producer
    if shared_producer is None:
        shared_producer = (rsc.AsyncProducer if IS_ASYNC else rsc.Producer)("orders", **options)

    def outcome() -> object:
        key = b64decode(command["key"])
        fields = {"padding": bytes(command["padding"])}
        try:
            finish(shared_producer.publish(key, command["data"], fields=fields))
        except rsc.PublishError as error:
            return {"class": type(error).__name__, "isRetryable": error.is_retryable}
        return None

    outcomes.append(publishers.submit(outcome))
    return {}


def await_publishes() -> object:
    results = [outcome.result() for outcome in outcomes]
    outcomes.clear()
    return results


def call_group(command: Any, options: Any) -> object:
    name = command.get("group", "g")
    group: Any = (rsc.AsyncGroup if IS_ASYNC else rsc.Group)("orders", name, **options)
    key = b64decode(command["key"])
    match command["command"]:
        case "status":
            status = finish(group.key_status(key))
            counts = {"state": status.state, "waiting": status.waiting, "attempts": status.attempts}
            return counts | {"hasNextAttempt": status.next_attempt_at is not None}
        case "retry":
            return finish(group.retry(key)).count
        case "skip":
            return finish(group.skip(key, backlog=True, cancel=command.get("cancel", False))).count
        case "deadLetters":
            return [describe(letter) for letter in finish(group.dead_letters(key))]
    return finish(group.redrive(key))


def convert(given_options: Any) -> Any:
    options = {}
    for given, value in given_options.items():
        name = re.sub("[A-Z]", lambda letter: f"_{letter[0].lower()}", given)
        options[name] = value / 1000 if name.endswith(("timeout", "delay", "wait")) else value
    if isinstance(options.get("redis"), dict):
        options["redis"] = rsc.RedisSettings(**convert(options["redis"]))
    return options


def execute(command: Any) -> object:
    options = convert(command.get("options", {}))
    try:
        if command["command"] == "consume":
            return consume(command.get("group", "g"), options, command.get("batches"))
        if command["command"] == "beginPublish":
            return begin_publish(command, options)
        if command["command"] == "awaitPublishes":
            return await_publishes()
        return (publish if command["command"] == "publish" else call_group)(command, options)
    except rsc.BatchPublishError as error:
        results = [type(it).__name__ if isinstance(it, Exception) else None for it in error.results]
        return {"results": results}
    except rsc.Error as error:
        log(error=str(error))
        return {"class": type(error).__name__, "isRetryable": getattr(error, "is_retryable", False)}


for command in map(json.loads, sys.stdin):
    log(reply=execute(command))
    if command["command"] == "consume":
        break
