"""Runs the clients from the documentation."""

import asyncio
import json
import os
import queue
import re
import shlex
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from servers import ROOT, RSC, Servers, wait_until
from support import Program, Stream, in_thread, running

import rsc

GUIDE = "docs/guides/python.md"
TUTORIAL = "docs/getting-started.md"
BATCHES = "docs/guides/batches.md"
CHAT = "docs/guides/chat.md"
DEPLOYS = "docs/guides/deploys.md"
FAILURES = "docs/guides/failures.md"
TENANTS = "docs/guides/tenants.md"
TIMERS = "docs/guides/timers.md"
PRODUCTION = "docs/production.md"
WEBHOOKS = "docs/guides/webhooks.md"


def snippet(page: str, index: int) -> str:
    """Returns one of a page's Python examples."""
    return (ROOT / page).read_text().split("```python\n")[1 + index].split("```")[0]


def start(servers: Servers, source: str, stream: Stream) -> Program:
    """Runs an example, changed to use `stream`."""
    coordinator, redis = stream.urls["coordinator"], stream.urls["redis"]
    source = source.replace('"order-events"', repr(stream.name))
    command = sys.executable, "-u", "-c", source
    return Program(*servers.spawn(*command, RSC_COORDINATOR=coordinator, RSC_REDIS_URL=redis))


def serve(servers: Servers, answer: Callable[[BaseHTTPRequestHandler, Any], int]) -> str:
    """Starts an HTTP server and returns its URL. `answer` returns each request's status."""

    class Endpoint(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response(answer(self, body))
            self.send_header("Location", "/")  # for a status that redirects
            self.end_headers()

        def do_GET(self) -> None:
            self.send_response(200)
            self.end_headers()

        def do_PUT(self) -> None:
            self.do_POST()

    endpoint = servers.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Endpoint))
    threading.Thread(target=endpoint.serve_forever, daemon=True).start()
    servers.callback(endpoint.shutdown)
    return f"http://127.0.0.1:{endpoint.server_port}"


def publish_one(stream: Stream, key: str, data: object) -> None:
    with stream.producer() as producer:
        producer.publish(key, data)


@pytest.fixture(autouse=True)
def without_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("no_proxy", "127.0.0.1")


def test_readme_example_handles_its_order(
    servers: Servers, new_stream: Callable[..., Stream]
) -> None:
    stream = new_stream(group="billing")
    program = start(servers, snippet("README.md", 0), stream)
    start(servers, snippet("README.md", 1), stream).finish()
    program.wait_for("customer-7 ordered 12")
    wait_until(stream.is_consumed)

    program.process.send_signal(signal.SIGTERM)
    program.finish()


def test_tutorial_leads_from_a_handler_to_a_redriven_message(servers: Servers) -> None:
    page = (ROOT / TUTORIAL).read_text()
    lines = [line.removeprefix("$ ") for line in page.splitlines()]
    commands = (line for line in lines if line.startswith(("rsc ", "printf ", "touch ")))
    dev, publish, describe, publish_refund, pending, skip, fix, redrive = commands

    # Buffer lines as a terminal does. With `-u`, the words that two threads print can mix.
    setup = "import sys; sys.stdout.reconfigure(line_buffering=True, write_through=False)\n"
    (servers.directory / "consumer.py").write_text(setup + snippet(TUTORIAL, 0))
    variables = {"PATH": f"{Path(RSC).parent}:{Path(sys.executable).parent}:{os.environ['PATH']}"}

    def run(command: str) -> str:
        return subprocess.check_output(
            command, shell=True, cwd=servers.directory, env=variables, text=True
        )

    def spawn(command: str) -> Program:
        return Program(*servers.spawn(*command.split(), **variables))

    def stop(consumer: Program) -> None:
        consumer.process.send_signal(signal.SIGINT)
        consumer.finish()

    # Other tests need the default ports.
    first = spawn(dev.replace(" -- ", " --listen 127.0.0.1:0 -- "))
    first.wait_for("export RSC_REDIS_URL")
    variables.update(re.findall(r"export (\w+)=(\S+)", first.output()))
    run(publish)
    first.wait_for("alice paid 12")
    first.wait_for("bob paid 5")

    second = spawn("python consumer.py")
    wait_until(lambda: "is stable: 2 members read 12 shards" in run(describe))
    stop(second)

    run(publish_refund)
    first.wait_for("bob paid 9")
    wait_until(lambda: "refunds are not supported" in run(pending))
    assert "alice paid 7" not in first.output()
    run(skip)
    first.wait_for("alice paid 7")

    run(fix)
    run(redrive)
    first.wait_for("alice paid -3")
    stop(first)


@pytest.mark.parametrize(
    ("page", "index", "output"),
    [
        ("python/README.md", 0, "customer-7 {'amount': 12}"),
        (GUIDE, 0, "customer-7 {'amount': 12}"),
        (GUIDE, 2, "customer-7 {'amount': 12}"),
        (GUIDE, 3, "customer-7 {'amount': 12}"),
    ],
)
def test_documented_consumer_handles_each_documented_producer(
    servers: Servers, new_stream: Callable[..., Stream], page: str, index: int, output: str
) -> None:
    stream, payments = new_stream(group="billing"), new_stream(group="billing")
    source = snippet(page, index).replace('"payment-events"', repr(payments.name))
    consumer = start(servers, source, stream)

    start(servers, snippet(GUIDE, 1), stream).finish()
    consumer.wait_for(output)
    urls = ["--coordinator", stream.urls["coordinator"], "--redis-url", stream.urls["redis"]]
    Program(*servers.spawn(RSC, "produce", stream.name, "--count", "1", *urls)).finish()
    wait_until(stream.is_consumed)

    consumer.process.send_signal(signal.SIGTERM)
    consumer.finish()


def test_tenants_guide_lets_another_tenant_pass_a_flood(
    servers: Servers, new_stream: Callable[..., Stream]
) -> None:
    flood = 2_000
    stream = new_stream(group="billing")
    with stream.producer() as producer:
        producer.publish_batch((f"acme:{n}", n) for n in range(flood))
        producer.publish("other:1", 1)
    slow_example = snippet(TENANTS, 0).replace("    print(", "    time.sleep(0.1)\n    print(")
    consumer = start(servers, f"import time\n{slow_example}", stream)

    consumer.wait_for("other:1")
    assert consumer.log.read_text().split("other:1")[0].count("acme:") < flood / 2

    consumer.process.send_signal(signal.SIGTERM)
    consumer.finish()


def test_webhook_guide_disables_a_dead_endpoint_and_resends_its_events(
    servers: Servers, new_stream: Callable[..., Stream], monkeypatch: pytest.MonkeyPatch
) -> None:
    is_up = threading.Event()
    delivered: list[object] = []

    def answer(_request: BaseHTTPRequestHandler, event: object) -> int:
        if not is_up.is_set():
            return 302  # following it would lose the event
        delivered.append(event)
        return 200

    url = serve(servers, answer)
    stream = new_stream(name="webhook-events", group="dispatch")
    for hours in (25, 13, 0):
        entry_id = f"{int((time.time() - hours * 3600) * 1000)}-0"
        stream.redis.xadd("webhook-events:0", {"rsc-key": "acme", "data": hours}, entry_id)
    source = "".join(snippet(WEBHOOKS, index) for index in range(4))
    source = source.replace("https://acme.example/hooks", url)
    monkeypatch.setenv("RSC_COORDINATOR", stream.urls["coordinator"])
    guide: dict[str, Any] = {}
    exec(source, guide)
    assert guide["describe"]("acme") == "The status is not available."

    dispatcher = start(servers, f"{source}dispatch()", stream)
    wait_until(lambda: re.match("2 events are waiting.*302", guide["describe"]("acme")))
    guide["disable_if_dead"]("acme")
    wait_until(lambda: guide["failed_events"]("acme") == [25, 13, 0])
    assert "disabled" in guide["describe"]("acme")
    is_up.set()
    assert guide["resend"]("acme", url) == 3
    wait_until(lambda: delivered == [25, 13, 0])
    wait_until(lambda: guide["describe"]("acme").startswith("No events are stuck."))

    dispatcher.process.send_signal(signal.SIGTERM)
    dispatcher.finish()


def test_chat_guide_joins_waiting_lines_and_stops_a_turn(
    servers: Servers, new_stream: Callable[..., Stream], monkeypatch: pytest.MonkeyPatch
) -> None:
    stream = new_stream(name="chat-lines", group="assistant")
    monkeypatch.setenv("RSC_COORDINATOR", stream.urls["coordinator"])
    monkeypatch.setenv("RSC_REDIS_URL", stream.urls["redis"])
    source = "".join(snippet(CHAT, index) for index in range(4))
    source = source.replace("APP_REDIS_URL", "RSC_REDIS_URL")
    # The model refuses its first call, and never answers "essay".
    model = """if refusals: raise refusals.pop()
    await asyncio.sleep(600 if "essay" in lines else 6)"""
    source = source.replace("await asyncio.sleep(6)", model)
    worker = start(servers, f"{source}refusals = [RateLimited()]\nasyncio.run(work())", stream)
    guide: dict[str, Any] = {}
    exec(source, guide)

    async def start_turn(text: str) -> asyncio.Task[str]:
        answer = asyncio.create_task(guide["ask"]("alice", text))
        await asyncio.to_thread(worker.wait_for, f"alice: answering {text}")
        return answer

    async def chat() -> None:
        async with guide["producer"], asyncio.timeout(90):
            first = await start_turn("hello")
            later = await asyncio.gather(*(guide["ask"]("alice", "more") for _ in range(4)))
            assert await first == "You said: hello"
            assert later == ["You said: more, more, more, more"] * 4

            unanswered = await start_turn("essay")
            await guide["stop"]("alice")
            assert await guide["ask"]("alice", "bye") == "You said: bye"
            assert unanswered.cancel()

    asyncio.run(chat())
    worker.process.send_signal(signal.SIGTERM)
    assert worker.finish().count("answering") == 4
    assert stream.dead_letters() == []


def test_chat_guide_waits_for_a_pause(stream: Stream) -> None:
    guide: dict[str, Any] = {"rsc": rsc}
    exec(snippet(CHAT, 4), guide)
    was_called = threading.Event()
    turns: queue.Queue[tuple[datetime, list[rsc.Message]]] = queue.Queue()

    def take_turn(messages: list[rsc.Message]) -> None:
        was_called.set()
        guide["wait_for_pause"](messages)
        turns.put((datetime.now(UTC), messages))

    with stream.consumer() as consumer, stream.producer() as producer:
        report = in_thread(lambda: consumer.run_batches(take_turn, per_key=True))
        # After this turn, the consumer owns the shard, and so sees the next message at once.
        producer.publish("alice", "warm-up")
        turns.get(timeout=45)
        was_called.clear()
        producer.publish("alice", "hello")
        assert was_called.wait(45)
        producer.publish("alice", "there")
        started_at, messages = turns.get(timeout=45)
        consumer.stop()
        report.result(timeout=45)

    assert [message.data for message in messages] == ["hello", "there"]
    assert started_at - messages[-1].published_at >= timedelta(seconds=2)


def test_chat_guide_waits_no_longer_than_its_deadline() -> None:
    guide: dict[str, Any] = {"rsc": rsc}
    exec(snippet(CHAT, 4), guide)
    now = datetime.now(UTC)
    oldest = rsc.Message("alice", "hello", published_at=now - timedelta(seconds=10))
    newest = rsc.Message("alice", "still typing", published_at=now)

    guide["wait_for_pause"]([oldest, newest])  # does not decline
    guide["wait_for_pause"]([rsc.Message("alice", "hi", published_at=now + timedelta(hours=8))])


def test_timers_guide_moves_and_cancels_timers_after_a_deploy(
    servers: Servers, new_stream: Callable[..., Stream], monkeypatch: pytest.MonkeyPatch
) -> None:
    stream = new_stream(name="reminder-timers", group="send")
    monkeypatch.setenv("RSC_COORDINATOR", stream.urls["coordinator"])
    monkeypatch.setenv("RSC_REDIS_URL", stream.urls["redis"])
    source = snippet(TIMERS, 0)
    guide: dict[str, Any] = {}
    exec(source, guide)

    with guide["producer"]:
        guide["schedule"]("distant", 3600)
        guide["schedule"]("moved", 3600)
        old = start(servers, f"{source}work()", stream)
        wait_until(lambda: stream.key_states() == {"distant": "DELAYED", "moved": "DELAYED"})
        old.process.send_signal(signal.SIGTERM)
        assert "reminding" not in old.finish()

        new = start(servers, f"{source}work()", stream)
        guide["cancel"]("moved")
        scheduled_at = time.time()
        guide["schedule"]("moved", 2)
    new.wait_for("reminding moved")
    assert time.time() >= scheduled_at + 2

    guide["cancel"]("distant")
    wait_until(stream.is_consumed)
    assert new.output().count("reminding") == 1
    assert stream.dead_letters() == []


def test_failures_guide_gives_up_declines_and_retries(
    servers: Servers, new_stream: Callable[..., Stream]
) -> None:
    statuses = [429, 503]
    url = serve(servers, lambda _request, _order: statuses.pop(0) if statuses else 204)
    stream = new_stream(group="billing")
    publish_one(stream, "alice", {"number": 1, "amount": -3})
    publish_one(stream, "alice", {"number": 2, "amount": 12})

    consumer = start(servers, snippet(FAILURES, 0).replace("https://billing.example", url), stream)
    wait_until(stream.is_consumed)

    [dead_letter] = stream.dead_letters()
    assert b"negative amount" in dead_letter[b"rsc-error"]
    consumer.wait_for("HTTP Error 503")
    assert "HTTP Error 429" not in consumer.output()


def test_deploys_guide_keeps_a_job_in_the_old_process(
    servers: Servers, new_stream: Callable[..., Stream]
) -> None:
    stream = new_stream(name="report-jobs", group="render")
    publish_one(stream, "long", {"pages": 250})
    old = start(servers, snippet(DEPLOYS, 0), stream)
    old.wait_for("long: rendered page 0")

    old.process.send_signal(signal.SIGTERM)
    new = start(servers, snippet(DEPLOYS, 0), stream)
    wait_until(lambda: "LEFT" in (row["termination"] for row in stream.member_rows().values()))
    publish_one(stream, "short", {"pages": 2})

    new.wait_for("short: rendered page 1")
    assert "long: rendered" not in new.output()
    assert old.process.poll() is None
    old.process.kill()


def test_failures_guide_keeps_a_retry_from_starting_beside_a_thread(stream: Stream) -> None:
    guide: dict[str, Any] = {}
    exec(snippet(FAILURES, 1), guide)
    may_return = threading.Event()
    calls: list[str] = []

    def work() -> None:
        calls.append("start")
        may_return.wait(45)
        calls.append("end")

    publish_one(stream, "alice", {})
    consumer = stream.async_consumer(handler_timeout=0.5)
    with running(consumer, lambda _message: guide["run_in_thread"](work)):
        wait_until(lambda: len(calls) > 1 or stream.key_states() == {"alice": "OVERDUE"})
        may_return.set()
        wait_until(stream.is_consumed)
    assert calls[:3] == ["start", "end", "start"]


def test_production_guide_repeats_a_charge_with_the_same_idempotency_key(
    servers: Servers, new_stream: Callable[..., Stream]
) -> None:
    keys: queue.Queue[str] = queue.Queue()
    has_crashed = threading.Event()

    def answer(request: BaseHTTPRequestHandler, _order: object) -> int:
        keys.put(request.headers["Idempotency-Key"])
        has_crashed.wait(45)
        return 204

    stream = new_stream(group="billing")
    publish_one(stream, "alice", {"id": "order-1", "amount": 12})
    source = snippet(PRODUCTION, 0).replace("https://billing.example", serve(servers, answer))
    first = start(servers, source, stream)
    assert keys.get(timeout=45) == "order-1"
    wait_until(lambda: any(row.get("hasWill") for row in stream.member_rows().values()))

    first.process.kill()
    first.finish(-signal.SIGKILL)
    has_crashed.set()
    start(servers, source, stream)
    assert keys.get(timeout=45) == "order-1"
    wait_until(stream.is_consumed)


def test_batches_guide_handles_its_order(
    servers: Servers, new_stream: Callable[..., Stream]
) -> None:
    stream = new_stream(group="warehouse")
    publish_one(stream, "alice", {"amount": 12})
    start(servers, snippet(BATCHES, 0), stream).wait_for("inserted [12]")
    wait_until(stream.is_consumed)


def test_batches_guide_makes_one_insert_a_second(new_stream: Callable[..., Stream]) -> None:
    stream = new_stream(shards=4)
    inserts: list[list[rsc.Message]] = []
    guide: dict[str, Any] = {"rsc": rsc, "copy_orders": inserts.append}
    exec(snippet(BATCHES, 1), guide)

    published = 0
    started = time.monotonic()
    consumer = stream.consumer(read_ahead=1000)
    with running(consumer, guide["copy_orders_each_second"], 500), stream.producer() as producer:
        while len(inserts) < 3:
            assert time.monotonic() < started + 45
            producer.publish(f"customer-{published}", {})
            published += 1
            time.sleep(0.01)  # sets the rate
        wait_until(stream.is_consumed)

    assert sum(map(len, inserts)) == published
    assert len(inserts) <= time.monotonic() - started
    assert len(inserts) < published


def test_documented_sidecar_forwards_a_message(servers: Servers, stream: Stream) -> None:
    [command] = re.findall(r"^rsc (sidecar [^`]*)", (ROOT / PRODUCTION).read_text(), re.MULTILINE)
    url = serve(servers, lambda _request, _message: 204)
    names = f"--group {stream.group} --forward {stream.name}={url}"
    arguments = shlex.split(re.sub(r"--group \S+ --forward \S+ \\", names, command))
    urls = ["--coordinator", stream.urls["coordinator"], "--redis-url", stream.urls["redis"]]
    publish_one(stream, "alice", {})

    servers.spawn(RSC, *arguments, *urls)
    wait_until(stream.is_consumed)
