"""`rsc.testing` and its pytest fixture."""

import asyncio
import os
import re
import sys
from pathlib import Path
from typing import Any

import pytest
from freezegun import freeze_time
from redis import Redis
from servers import REDIS_SERVER, ROOT, RSC, Servers, is_listening, wait_until
from support import Program

import rsc
from rsc.testing import Deployment, Stream

ENVIRONMENT_TEST = """
def test_connects_by_default(rsc_deployment):
    import os
    names = {name for name in os.environ if name.startswith("RSC_")}
    assert names == {"RSC_COORDINATOR", "RSC_REDIS_URL", "RSC_TEST_KEPT"}
    orders = rsc_deployment.create_stream("orders")
    with rsc.Producer("orders") as producer:
        producer.publish("a", {"n": 0})
    assert not orders.is_consumed()

def test_restores_the_environment():
    import os
    assert os.environ["RSC_REDIS_URL"] == "redis://127.0.0.1:1"
"""

# The clients and the coordinator fail if they read any of the first four.
INHERITED = {
    "RSC_COORDINATOR": "http://127.0.0.1:1",
    "RSC_REDIS_URL": "redis://127.0.0.1:1",
    "RSC_REDIS_PASSWORD": "production",
    "RSC_REDIS__MODE": "cluster",
    "RSC_TEST_KEPT": "1",
}

KILLED_TEST = """
def test_is_killed(rsc_deployment):
    import os
    print("\\nurls", rsc_deployment.coordinator_url, rsc_deployment.redis_url, flush=True)
    os.kill(os.getpid(), 9)
"""


def test_runs_the_guide_and_cleans_up_after_a_kill(servers: Servers) -> None:
    guide = (ROOT / "docs/guides/testing.md").read_text()
    snippets = [block.split("```")[0] for block in guide.split("```python\n")[1:]]
    [application] = [snippet for snippet in snippets if snippet.startswith("# shop.py")]
    snippets.remove(application)
    (servers.directory / "shop.py").write_text(application)
    source = "".join([*snippets, ENVIRONMENT_TEST, KILLED_TEST])
    (servers.directory / "test_guide.py").write_text(source)
    (programs := servers.directory / "bin").mkdir()
    (programs / "rsc").symlink_to(RSC)
    (temporary := servers.directory / "tmp").mkdir()
    variables = {"PATH": f"{programs}:{os.environ['PATH']}", "TMPDIR": str(temporary)}
    command = sys.executable, "-m", "pytest", "-sv", "-Werror"
    program = Program(*servers.spawn(*command, **variables, **INHERITED))
    # Most of these tests start servers, so one time limit for all would be too short.
    for test in re.findall(r"^def (test_\w+)", source, re.MULTILINE):
        program.wait_for(f"::{test}")
    output = program.finish(-9)
    assert output.count("PASSED") == 9 and "ERROR" not in output, output
    ports = [int(url.rpartition(":")[2]) for url in output.split("\nurls ")[1].split()]
    wait_until(lambda: not any(map(is_listening, ports)) and not list(temporary.glob("rsc-*")))


def test_package_and_plugin_do_not_import_each_other(servers: Servers) -> None:
    for module, other in ("rsc.testing", "pytest"), ("pytest_rsc", "rsc"):
        source = f"import sys, {module}; assert {other!r} not in sys.modules"
        Program(*servers.spawn(sys.executable, "-c", source)).finish()


def test_consumes_each_group_separately(deployment: Deployment) -> None:
    billing = deployment.create_stream("separate", "billing")
    audit = billing.add_group("audit")
    with pytest.raises(rsc.RejectedError, match="streams/separate"):
        deployment.create_stream("separate")
    for n in range(3):
        billing.publish(n, n)
    seen: list[int] = []

    async def handle(messages: list[rsc.Message]) -> None:
        seen.extend(message.data for message in messages)

    asyncio.run(billing.async_consume(handle, max_messages=10))
    assert sorted(seen) == [0, 1, 2]
    billing.wait_until_consumed(0)
    with pytest.raises(TimeoutError, match="group audit"):
        audit.consume(lambda message: message.json("missing"), timeout=0.3)


@pytest.mark.parametrize("is_async", [False, True])
def test_repeats_runs_of_each_key(deployment: Deployment, is_async: bool) -> None:
    stream = deployment.create_stream(f"repeated-{is_async}")
    for letter in "ABCD":
        stream.publish("one", [letter])
        stream.publish("other", [letter])
    calls: dict[str | None, str] = {"one": "", "other": ""}

    def handle(message: rsc.Message) -> None:
        calls[message.key] += f"{message.data.pop()}{message.delivery_count} "

    async def handle_async(message: rsc.Message) -> None:
        handle(message)

    if is_async:
        asyncio.run(stream.async_consume(handle_async, repeat=True, timeout=60))
    else:
        stream.consume(handle, repeat=True, timeout=60)
    assert set(calls.values()) == {"A1 A2 B1 A3 B2 C1 A4 B3 C2 D1 B4 C3 D2 "}


@pytest.mark.parametrize("is_async", [False, True])
def test_fails_if_the_handler_returns_its_work(deployment: Deployment, is_async: bool) -> None:
    stream = deployment.create_stream(f"lazy-{is_async}")
    stream.publish("a", 0)

    def handle(message: rsc.Message) -> Any:
        return map(print, [message])

    with pytest.raises(TypeError, match="returned map"):
        if is_async:
            asyncio.run(stream.async_consume(handle, timeout=60))
        else:
            # A dead letter would let the test pass.
            stream.consume(handle, max_deliveries=1, timeout=60)


def test_raises_the_failure_of_a_repeated_batch(deployment: Deployment) -> None:
    stream = deployment.create_stream("unique")
    stream.publish("a", 0)

    def insert(messages: list[rsc.Message]) -> None:
        if messages.pop().delivery_count > 1:
            raise rsc.Permanent("duplicate row")

    with pytest.raises(rsc.Permanent, match="duplicate row"):
        stream.consume(insert, max_messages=10, repeat=True, timeout=60)
    assert stream.dead_letters() == []


def test_async_test_awaits_its_own_worker_and_gets_its_error(deployment: Deployment) -> None:
    stream = deployment.create_stream("awaited")

    async def main() -> None:
        has_failed = asyncio.Event()

        async def handle(message: rsc.Message) -> None:
            if message.data == "bad":
                has_failed.set()
                raise KeyError("amount")

        async with rsc.AsyncConsumer(stream.name, stream.group, **deployment.urls) as consumer:
            worker = asyncio.create_task(consumer.run(handle))
            stream.publish("a", "good")
            await stream.wait_until_consumed(60)
            stream.publish("a", "bad")
            await has_failed.wait()
            with pytest.raises(TimeoutError, match="KeyError: 'amount'") as raised:
                await stream.wait_until_consumed(0)
            assert isinstance(raised.value.__cause__, KeyError)
        await worker

    asyncio.run(main())


def test_reports_the_error_of_a_handler_in_another_process(
    deployment: Deployment, servers: Servers
) -> None:
    stream = deployment.create_stream("remote")
    stream.publish("a", 0)
    source = f"import rsc; rsc.Consumer('remote', 'remote', **{deployment.urls}).run(int)"
    servers.spawn(sys.executable, "-c", source)

    def timeout_text() -> str:
        with pytest.raises(TimeoutError) as raised:
            stream.wait_until_consumed(0.1)
        return str(raised.value)

    wait_until(lambda: 'key "a": 1 message, last error: TypeError: int()' in timeout_text())


def test_receive_times_out_while_time_is_frozen(deployment: Deployment) -> None:
    stream = deployment.create_stream("frozen")
    with freeze_time("2026-01-01"):
        with stream.consumer() as consumer:
            assert consumer.receive(timeout=0.1) == []
        async_consumer = stream.async_consumer()
        assert asyncio.run(async_consumer.receive(timeout=0.1)) == []
        asyncio.run(async_consumer.close())


def test_names_unread_keys_and_misspelt_names(deployment: Deployment) -> None:
    stream = deployment.create_stream("spelt", "billing")
    for key in "aab":
        stream.publish(key, 0)
    with pytest.raises(TimeoutError, match=r'key "a": 2 messages, not read.*\n.*key "b": 1 '):
        stream.wait_until_consumed(0)
    with pytest.raises(rsc.RejectedError, match="stream spelled does not exist"):
        Stream(deployment, "spelled", "billing").wait_until_consumed()
    with pytest.raises(rsc.RejectedError, match="whose groups are: billing"):
        Stream(deployment, "spelt", "biling").is_consumed()


def test_ignores_a_key_that_is_only_named_like_a_shard(deployment: Deployment) -> None:
    stream = deployment.create_stream("lookalike")
    with Redis.from_url(deployment.redis_url) as redis:
        redis.hset("lookalike:42", "status", "paid")
    assert stream.is_consumed()


def test_survives_a_child_that_closes_it(servers: Servers) -> None:
    source = f"""
import os, sys
from rsc.testing import Deployment

with Deployment(rsc={str(RSC)!r}, redis_server={str(REDIS_SERVER)!r}) as deployment:
    if os.fork() == 0:
        sys.exit()
    os.wait()
    assert deployment.create_stream("orders").is_consumed()
"""
    Program(*servers.spawn(sys.executable, "-c", source)).finish()


def test_explains_a_failed_start(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    with pytest.raises(rsc.StartError, match="no-such-key"):
        Deployment("no-such-key = 1", rsc=RSC, redis_server=REDIS_SERVER)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(rsc.StartError, match="cannot find redis-server or valkey-server"):
        Deployment(rsc=RSC)
