"""Measures how fast a relay drains an outbox. Run it with scripts/bench-relay.

The module `local_postgres` is that of the Python example.
"""

import os
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import psycopg
from local_postgres import Postgres

ROWS = int(os.environ.get("ROWS", "100000"))
KEYS = 5_000
ROUNDS = 3
MAX_DRAIN_SECONDS = 600

FILL = """
    INSERT INTO outbox (event_id, stream, event_key, data)
    SELECT gen_random_uuid(), 'orders', 'customer-' || mod(number, %s), rpad(number::text, 100)
    FROM generate_series(1, %s) AS number"""
# The keys are drained in order, so this finds a row at once until the last batch.
ANY_ROW = "SELECT FROM outbox WHERE stream = 'orders' ORDER BY event_key DESC, id DESC LIMIT 1"


class Drain(NamedTuple):
    rows_per_second: float
    peak_megabytes: float


@contextmanager
def running(
    command: list[str], variables: dict[str, str] | None = None
) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(command, env=variables, stdout=subprocess.DEVNULL) as process:
        try:
            yield process
        finally:
            process.terminate()


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


@contextmanager
def deployment(rsc: str) -> Iterator[dict[str, str]]:
    """Starts Redis and a coordinator with the stream, and returns a client's environment."""
    redis_port, listen = free_port(), f"127.0.0.1:{free_port()}"
    redis_url = f"redis://127.0.0.1:{redis_port}"
    redis = ["redis-server", "--bind", "127.0.0.1", "--port", str(redis_port), "--save", ""]
    own = {name: value for name, value in os.environ.items() if not name.startswith("RSC_")}
    own |= {"RSC_REDIS_URL": redis_url}
    settings = own | {
        "RSC_REDIS__ALLOW_DATA_LOSS": "true",
        "RSC_TELEMETRY__LOG_FILTER": "off,rsc::audit=off",
    }
    with running(redis), running([rsc, "serve", "--insecure", "--listen", listen], settings):
        variables = own | {"RSC_COORDINATOR": f"http://{listen}"}
        create = [rsc, "create", "orders", "billing"]
        for _ in range(50):
            created = subprocess.run(create, env=variables, capture_output=True, check=False)
            if created.returncode == 0:
                break
            time.sleep(0.2)
        else:
            raise RuntimeError(f"cannot create the stream: {created.stderr!r}")
        yield variables


def peak_megabytes(process: subprocess.Popen[bytes]) -> float:
    status = Path(f"/proc/{process.pid}/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) / 1000


@dataclass
class Benchmark:
    rsc: str
    database_url: str

    def drain(self, relay: str, rows: int, is_analyzed_empty: bool = False) -> Drain:
        """The rate omits the time that the relay takes to start."""
        with (
            deployment(self.rsc) as variables,
            psycopg.connect(self.database_url, autocommit=True, prepare_threshold=None) as db,
        ):
            self.fill(db, rows, is_analyzed_empty)
            variables["RSC_DATABASE_URL"] = self.database_url
            with running([relay, "relay", "orders", "--log-filter", "error"], variables) as process:
                return Drain(rows / self.time_drain(db, process), peak_megabytes(process))

    def fill(self, db: psycopg.Connection, rows: int, is_analyzed_empty: bool) -> None:
        schema = subprocess.check_output([self.rsc, "relay", "--print-schema"])
        db.execute(
            "SET client_min_messages = warning; DROP SCHEMA public CASCADE; CREATE SCHEMA public"
        )
        db.execute(schema)
        db.execute("ALTER TABLE outbox SET (autovacuum_enabled = off)")
        if is_analyzed_empty:
            db.execute("ANALYZE outbox")
        db.execute(FILL, (KEYS, rows))
        if not is_analyzed_empty:
            db.execute("ANALYZE outbox")
        db.execute("CHECKPOINT")

    def time_drain(self, db: psycopg.Connection, process: subprocess.Popen[bytes]) -> float:
        deadline = time.monotonic() + MAX_DRAIN_SECONDS

        def wait_until(query: str, has_row: bool) -> float:
            while (db.execute(query).rowcount > 0) != has_row:
                if process.poll() is not None or time.monotonic() > deadline:
                    raise RuntimeError(f"the relay has ended or is stuck: {process.args!r}")
                time.sleep(0.01)
            return time.monotonic()

        # Either relay takes the lease just before its first read.
        started = wait_until("SELECT FROM outbox_lease", has_row=True)
        return wait_until(ANY_ROW, has_row=False) - started


def main(rsc: str, old_rsc: str) -> None:
    with Postgres() as postgres:
        benchmark = Benchmark(rsc, postgres.dsn)
        rounds = [
            (benchmark.drain(old_rsc, ROWS), benchmark.drain(rsc, ROWS)) for _ in range(ROUNDS)
        ]
        old, new = (statistics.median_low(drains) for drains in zip(*rounds, strict=True))

        print("| Relay | Rows | Analyzed | Rows per second | Of 0.11.0's | Peak memory |")
        print("| --- | ---: | --- | ---: | ---: | ---: |")

        def report(name: str, rows: int, analyzed: str, drain: Drain) -> None:
            rate, megabytes = drain
            ratio = rate / old.rows_per_second
            figures = f"{rate:,.0f} | {ratio:.0%} | {megabytes:.0f} MB"
            print(f"| {name} | {rows:,} | {analyzed} | {figures} |", flush=True)

        report("0.11.0", ROWS, "full", old)
        report("This one", ROWS, "full", new)
        for rows in (ROWS, 10 * ROWS):
            report("This one", rows, "empty", benchmark.drain(rsc, rows, is_analyzed_empty=True))


if __name__ == "__main__":
    main(os.path.abspath(sys.argv[1]), os.path.abspath(sys.argv[2]))
