"""Runs the clients from the documentation and the accounts example."""

import importlib
import random
import signal
import sys
from collections import Counter
from collections.abc import Callable

import pytest
from servers import ROOT, RSC, Servers, free_port, http, is_listening, wait_until
from support import SHORT_LEASE, Program, Stream

EXAMPLE = ROOT / "python/examples/accounts"


def snippet(page: str, index: int, stream: Stream) -> str:
    """Returns one of a page's Python examples, changed to use `stream`."""
    source = (ROOT / page).read_text().split("```python\n")[1 + index].split("```")[0]
    assert len(source.splitlines()) <= 10
    source = source.replace("http://127.0.0.1:8080", stream.urls["coordinator"])
    source = source.replace("redis://127.0.0.1:6379", stream.urls["redis"])
    return source.replace('"orders"', repr(stream.name))


@pytest.mark.parametrize("page", ["README.md", "python/README.md", "docs/guides/python.md"])
def test_documented_consumer_handles_each_documented_producer(
    servers: Servers, new_stream: Callable[..., Stream], page: str
) -> None:
    stream = new_stream(group="billing")
    consumer = Program(*servers.spawn(sys.executable, "-u", "-c", snippet(page, 0, stream)))

    Program(*servers.spawn(sys.executable, "-c", snippet("README.md", 1, stream))).finish()
    consumer.wait_for("b'customer-7' {'amount': b'12'}")
    urls = ["--coordinator", stream.urls["coordinator"], "--redis-url", stream.urls["redis"]]
    Program(*servers.spawn(RSC, "produce", stream.name, "--count", "1", *urls)).finish()
    wait_until(stream.is_consumed)

    consumer.process.send_signal(signal.SIGTERM)
    consumer.finish()


def test_balances_survive_a_kill_and_a_resize(
    servers: Servers, new_stream: Callable[..., Stream], monkeypatch: pytest.MonkeyPatch
) -> None:
    stream = new_stream(name="accounts", group="ledger", shards=2, lease=SHORT_LEASE)
    database, port = str(servers.directory / "accounts.db"), free_port()
    environment = {
        "COORDINATOR_URL": stream.urls["coordinator"],
        "REDIS_URL": stream.urls["redis"],
        "DATABASE": database,
        "PYTHONPATH": str(EXAMPLE),
    }
    monkeypatch.setenv("DATABASE", database)
    monkeypatch.syspath_prepend(EXAMPLE)
    ledger = importlib.import_module("ledger")
    servers.spawn(sys.executable, "-m", "uvicorn", "api:app", "--port", str(port), **environment)

    def start_worker() -> Program:
        return Program(*servers.spawn(sys.executable, "-m", "worker", **environment))

    expected: Counter[str] = Counter()
    rng = random.Random(1)

    def send(count: int) -> None:
        for index in range(count):
            account = f"account-{index % 20}"
            event = {"id": rng.randbytes(8).hex(), "cents": (cents := rng.randint(-100, 100))}
            # Some callers retry.
            for _ in range(rng.choice([1, 1, 2])):
                http(f"http://127.0.0.1:{port}/accounts/{account}/events", event)
            # Overdrafts are declined, so the balance depends on the order.
            expected[account] += cents if expected[account] + cents >= 0 else 0

    def token() -> int:
        with ledger.transaction(write=False) as db:
            query = "SELECT token FROM balances WHERE account = 'account-0'"
            return int(db.execute(query).fetchone()[0])

    victim = start_worker()
    wait_until(lambda: is_listening(port))
    send(20)
    wait_until(stream.is_consumed)
    victims_token = token()
    # The lock stops the worker in the middle of a batch, and builds up a backlog for the resize.
    with ledger.transaction():
        send(200)
        wait_until(stream.pending)
        victim.process.kill()
        workers = [start_worker(), start_worker()]
        stream.scale(5)
        while not stream.redis.xlen("accounts:4"):
            send(20)
        send(100)
    send(100)
    wait_until(stream.is_consumed)

    url = f"http://127.0.0.1:{port}/accounts"
    assert {account: http(f"{url}/{account}")["cents"] for account in expected} == dict(expected)
    assert not stream.dead_letters()
    with pytest.raises(ledger.Fenced), ledger.transaction() as db:
        ledger.apply(db, "account-0", "late", 1, victims_token)
    for worker in workers:
        worker.process.terminate()
        worker.finish()
