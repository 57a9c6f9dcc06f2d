"""Runs the clients from the documentation."""

import json
import os
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest
from servers import REDIS_SERVER, ROOT, RSC, Servers, wait_until
from support import Program, Stream

from rsc.testing import Deployment

GUIDE = "docs/guides/python.md"
TUTORIAL = "docs/getting-started.md"
WEBHOOKS = "docs/guides/webhooks.md"


def snippet(page: str, index: int) -> str:
    """Returns one of a page's Python examples."""
    return (ROOT / page).read_text().split("```python\n")[1 + index].split("```")[0]


def start(servers: Servers, source: str, stream: Stream) -> Program:
    """Runs an example, changed to use `stream`."""
    coordinator, redis = stream.urls["coordinator"], stream.urls["redis"]
    source = source.replace('"orders"', repr(stream.name))
    command = sys.executable, "-u", "-c", source
    return Program(*servers.spawn(*command, RSC_COORDINATOR=coordinator, RSC_REDIS_URL=redis))


def test_readme_example_handles_its_order(
    servers: Servers, new_stream: Callable[..., Stream]
) -> None:
    stream = new_stream(group="billing")
    program = start(servers, snippet("README.md", 0), stream)
    program.wait_for("customer-7 ordered 12")
    wait_until(stream.is_consumed)

    program.process.send_signal(signal.SIGTERM)
    program.finish()


def test_tutorial_leads_from_a_handler_to_a_redriven_message(servers: Servers) -> None:
    page = (ROOT / TUTORIAL).read_text()
    lines = [line.removeprefix("$ ") for line in page.splitlines()]
    _serve, *commands = (line for line in lines if line.startswith(("rsc ", "printf ")))
    create, publish, describe, publish_refund, pending, skip, redrive = commands

    deployment = servers.enter_context(Deployment(rsc=RSC, redis_server=REDIS_SERVER))
    source = snippet(TUTORIAL, 0)
    variables = {
        "PATH": f"{Path(RSC).parent}:{os.environ['PATH']}",
        "RSC_COORDINATOR": deployment.coordinator_url,
        "RSC_REDIS_URL": deployment.redis_url,
    }

    def run(command: str) -> str:
        return subprocess.check_output(command, shell=True, env=variables, text=True)

    def start_consumer(source: str) -> Program:
        # Buffer lines as a terminal does. With `-u`, the words that two threads print can mix.
        setup = "import sys; sys.stdout.reconfigure(line_buffering=True, write_through=False)\n"
        return Program(*servers.spawn(sys.executable, "-c", setup + source, **variables))

    def stop(consumer: Program) -> None:
        consumer.process.send_signal(signal.SIGTERM)
        consumer.finish()

    run(create)
    first = start_consumer(source)
    run(publish)
    first.wait_for("alice paid 12")
    first.wait_for("bob paid 5")

    second = start_consumer(source)
    wait_until(lambda: "is stable: 2 members read 4 shards" in run(describe))
    stop(second)

    run(publish_refund)
    first.wait_for("bob paid 9")
    wait_until(lambda: "refunds are not supported" in run(pending))
    assert "alice paid 7" not in first.output()
    run(skip)
    first.wait_for("alice paid 7")
    stop(first)

    fixed = start_consumer(source.replace('message.data["amount"] < 0', "False"))
    run(redrive)
    fixed.wait_for("alice paid -3")
    stop(fixed)


@pytest.mark.parametrize(
    ("page", "index", "output"),
    [
        ("python/README.md", 0, "customer-7 {'amount': 12}"),
        (GUIDE, 0, "customer-7 {'amount': 12}"),
        (GUIDE, 2, "[{'amount': 12}]"),
        (GUIDE, 3, "customer-7 {'amount': 12}"),
    ],
)
def test_documented_consumer_handles_each_documented_producer(
    servers: Servers, new_stream: Callable[..., Stream], page: str, index: int, output: str
) -> None:
    stream, payments = new_stream(group="billing"), new_stream(group="billing")
    source = snippet(page, index).replace('"payments"', repr(payments.name))
    consumer = start(servers, source, stream)

    start(servers, snippet(GUIDE, 1), stream).finish()
    consumer.wait_for(output)
    urls = ["--coordinator", stream.urls["coordinator"], "--redis-url", stream.urls["redis"]]
    Program(*servers.spawn(RSC, "produce", stream.name, "--count", "1", *urls)).finish()
    wait_until(stream.is_consumed)

    consumer.process.send_signal(signal.SIGTERM)
    consumer.finish()


def test_documented_rate_limit_lets_other_tenants_pass_a_flood(
    servers: Servers, new_stream: Callable[..., Stream]
) -> None:
    flood = 2_000
    stream = new_stream(group="billing")
    with stream.producer() as producer:
        producer.publish_batch((f"flood-{n}", {"tenant": "flood"}) for n in range(flood))
        producer.publish("other", {"tenant": "other"})
    consumer = start(servers, snippet(GUIDE, 4), stream)

    consumer.wait_for("other {'tenant': 'other'}")
    before_other = consumer.log.read_text().split("other {")[0]
    assert before_other.count("flood-") < flood / 2
    consumer.wait_for("flood-300 ")

    consumer.process.send_signal(signal.SIGTERM)
    consumer.finish()


def test_webhook_guide_disables_a_dead_endpoint_and_resends_its_events(
    servers: Servers, new_stream: Callable[..., Stream], monkeypatch: pytest.MonkeyPatch
) -> None:
    is_up = threading.Event()
    delivered: list[object] = []

    class Endpoint(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            event = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            status = 200 if is_up.is_set() else 503
            if status == 200:
                delivered.append(event)
            self.send_response(status)
            self.end_headers()

    endpoint = servers.enter_context(HTTPServer(("127.0.0.1", 0), Endpoint))
    threading.Thread(target=endpoint.serve_forever, daemon=True).start()
    servers.callback(endpoint.shutdown)
    url = f"http://127.0.0.1:{endpoint.server_port}"

    stream = new_stream(name="webhooks", group="dispatch")
    for hours in (25, 13, 0):
        entry_id = f"{int((time.time() - hours * 3600) * 1000)}-0"
        stream.redis.xadd("webhooks:0", {"rsc-key": "acme", "data": hours}, entry_id)
    source = "".join(snippet(WEBHOOKS, index) for index in range(4))
    source = source.replace("https://acme.example/hooks", url)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setenv("RSC_COORDINATOR", stream.urls["coordinator"])
    guide: dict[str, Any] = {}
    exec(source, guide)
    assert guide["describe"]("acme") == "The status is not available."

    dispatcher = start(servers, f"{source}dispatch()", stream)
    wait_until(lambda: re.match("2 events are waiting.*503", guide["describe"]("acme")))
    guide["disable_if_dead"]("acme")
    wait_until(lambda: guide["failed_events"]("acme") == [25, 13, 0])
    is_up.set()
    assert guide["resend"]("acme", url) == 3
    wait_until(lambda: delivered == [25, 13, 0])
    wait_until(lambda: guide["describe"]("acme") == "Events are being delivered.")

    dispatcher.process.send_signal(signal.SIGTERM)
    dispatcher.finish()
