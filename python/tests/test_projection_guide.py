"""Runs the consumer and the procedures of docs/guides/projections.md."""

import re
import shlex
import subprocess
import sys
from collections.abc import Iterator

import psycopg
import pytest
from postgres import Postgres
from servers import REDIS_SERVER, ROOT, RSC, Servers, wait_until
from support import Program

from rsc.testing import Deployment, Stream

GUIDE = (ROOT / "docs/guides/projections.md").read_text()
ORDERS = [f"order-{number}" for number in range(20)]
CENTS = 500


def block(part: str) -> str:
    """Returns the guide's only code block that contains `part`."""
    [code] = (code for code in re.findall(r"```\w+\n(.*?)```", GUIDE, re.DOTALL) if part in code)
    return str(code)


CONSUMER = block("def apply")


def failing_if(condition: str) -> str:
    """Returns a release of the consumer that fails for some events."""
    line = "    event = message.data\n"
    return CONSUMER.replace(line, f"{line}    assert not ({condition}), 'bad release'\n")


class Projection:
    """The guide's stream and table."""

    def __init__(self, deployment: Deployment, postgres: Postgres, servers: Servers) -> None:
        self.servers = servers
        self.variables = {
            "RSC_COORDINATOR": deployment.coordinator_url,
            "RSC_REDIS_URL": deployment.redis_url,
            "DATABASE_URL": postgres.dsn,
        }
        self.db = servers.enter_context(psycopg.connect(postgres.dsn, autocommit=True))
        self.db.execute(block("CREATE TABLE"))
        self.run(block("rsc retention"))
        self.stream = Stream(deployment, "order-events", "totals")

    def run(self, commands: str) -> str:
        output = ""
        for line in commands.splitlines():
            command = [RSC, *shlex.split(line)[1:]]
            output += subprocess.check_output(command, env=self.variables, text=True)
        return output

    def start(self, source: str) -> Program:
        return Program(*self.servers.spawn(sys.executable, "-c", source, **self.variables))

    def publish(self, *versions: int, orders: list[str] = ORDERS, cents: object = CENTS) -> None:
        with self.stream.producer() as producer:
            for version in versions:
                event = {"version": version, "cents": cents}
                producer.publish_batch((order, event) for order in orders)

    def wait_for_error(self, error: str, group: str = "totals") -> None:
        wait_until(lambda: error in self.run(f"rsc pending order-events {group} --key order-7"))

    def wait_for_totals(self, cents: int, count: int = len(ORDERS)) -> None:
        query = "SELECT FROM totals WHERE cents = %s"
        wait_until(lambda: self.db.execute(query, [cents]).rowcount == count)

    def replay(self) -> None:
        self.run(block("--dry-run"))
        self.db.execute(block("TRUNCATE"))
        self.run(block("compute the totals again"))


def stop(consumer: Program) -> None:
    consumer.process.terminate()
    consumer.finish()


@pytest.fixture
def projection(postgres: Postgres) -> Iterator[Projection]:
    config = 'coordination.heartbeat-interval = "200ms"'
    with Deployment(config, rsc=RSC, redis_server=REDIS_SERVER) as deployment, Servers() as servers:
        yield Projection(deployment, postgres, servers)


def test_totals_survive_repetitions_and_a_bad_release(projection: Projection) -> None:
    projection.publish(1, 2, 1, 2, 3)
    bad = projection.start(failing_if("event['version'] == 2"))
    projection.wait_for_error("bad release")
    stop(bad)

    projection.start(CONSUMER)
    projection.run(block("rsc retry"))
    projection.stream.wait_until_consumed()
    projection.wait_for_totals(3 * CENTS)


def test_key_waits_after_a_skip_until_its_total_is_corrected(projection: Projection) -> None:
    for version, cents in (1, CENTS), (2, "five"), (3, CENTS):
        projection.publish(version, orders=["order-7"], cents=cents)
    projection.start(CONSUMER)
    projection.wait_for_error("five")

    projection.run(block("rsc skip"))
    projection.wait_for_error("version 2 is missing")
    projection.db.execute(block("version = 2"))
    projection.wait_for_totals(3 * CENTS, count=1)


def test_replay_corrects_wrong_totals_across_a_resize(projection: Projection) -> None:
    bad = projection.start(CONSUMER.replace("cents + %s", "cents - %s"))
    projection.publish(1, 2)
    projection.run("rsc scale order-events 16 --reason test")
    projection.publish(3)
    projection.wait_for_totals(-3 * CENTS)
    stop(bad)

    projection.start(CONSUMER)
    projection.replay()
    projection.publish(4)
    projection.wait_for_totals(4 * CENTS)


def test_replay_applies_the_events_that_retry_for_gave_up(projection: Projection) -> None:
    projection.publish(1, 2, 3)
    source = failing_if("event['version'] == 2").replace("handler_timeout=30", "retry_for=0.1")
    bad = projection.start(source)
    projection.stream.wait_until_consumed()
    stop(bad)

    projection.start(CONSUMER)
    projection.replay()
    projection.wait_for_totals(3 * CENTS)


def test_renamed_group_gets_the_events_of_a_failing_key(projection: Projection) -> None:
    projection.publish(1, 2, 3)
    source = failing_if("order_id == 'order-7' and event['version'] == 2")
    old = projection.start(source)
    projection.wait_for_totals(3 * CENTS, count=len(ORDERS) - 1)

    projection.run(block("--start earliest"))
    new = projection.start(source.replace('"totals"', '"order-totals"'))
    projection.wait_for_error("bad release", "order-totals")
    projection.publish(4)
    stop(old)
    projection.run(block("rsc delete"))
    stop(new)

    projection.start(CONSUMER.replace('"totals"', '"order-totals"'))
    projection.wait_for_totals(4 * CENTS)
