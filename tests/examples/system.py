"""Two replicas of an example on real servers, and a record of what they should have booked."""

import contextlib
import json
import os
import select
import signal
import socket
import socketserver
import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Any
from urllib.parse import urlsplit

import httpx2
import psycopg
from adapters import Example
from postgres import Postgres
from servers import Servers, free_port, is_listening, wait_until
from support import Program, Stream, in_thread

from rsc.testing import Deployment

SHARDS = 2
MEMBER_LEASE_SECONDS = 3
HEALTHY_WAIT_SECONDS = 10

RECORD_RESULTS = """
CREATE TABLE booked (position serial, event_key text, number bigint);
CREATE FUNCTION record_result() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    INSERT INTO booked VALUES (DEFAULT, {columns});
    RETURN NULL;
END $$;
CREATE TRIGGER record_result AFTER INSERT OR UPDATE ON {table}
    FOR EACH ROW EXECUTE FUNCTION record_result();
"""


class RedisProxy(socketserver.ThreadingTCPServer):
    """One replica's path to Redis."""

    daemon_threads = True
    is_cut = False
    before_publish: Callable[[], None] | None = None
    """Is called once, before the next publish is passed on."""

    def __init__(self, servers: Servers, redis_url: str) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.url = f"redis://127.0.0.1:{self.server_address[1]}"
        self._target = "127.0.0.1", urlsplit(redis_url).port
        servers.enter_context(self)
        in_thread(self.serve_forever)
        servers.callback(self.shutdown)

    def finish_request(self, request: Any, client_address: object) -> None:
        with contextlib.suppress(OSError), socket.create_connection(self._target) as redis:
            peers = {request: redis, redis: request}
            for connection in peers:
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while True:
                [source, *_], _, _ = select.select(list(peers), [], [])
                data = source.recv(1 << 16)
                if not data or self.is_cut:
                    return
                if source is request and b"event_id" in data and (action := self.before_publish):
                    action()
                    self.before_publish = None
                peers[source].sendall(data)


class Replica:
    def __init__(self, system: "System") -> None:
        servers, deployment = system.servers, system.deployment
        self.port = free_port()
        self.client = servers.enter_context(connect(self.port))
        self.redis = RedisProxy(servers, deployment.redis_url)
        command = system.example.command(self.port, system.postgres)
        addresses = {"RSC_COORDINATOR": deployment.coordinator_url, "RSC_REDIS_URL": self.redis.url}
        self.program = Program(*servers.spawn(*command, **addresses))

    def send_signal(self, number: signal.Signals) -> None:
        """Sends the signal to the application and to its child process."""
        os.killpg(self.program.process.pid, number)


def connect(port: int) -> httpx2.Client:
    return httpx2.Client(base_url=f"http://127.0.0.1:{port}", timeout=60, trust_env=False)


def wait_until_listening(program: Program, port: int) -> None:
    wait_until(lambda: is_listening(port) or program.process.poll() is not None, timeout=90)
    assert program.process.poll() is None, program.output()


class System:
    def __init__(
        self, example: Example, servers: Servers, postgres: Postgres, deployment: Deployment
    ) -> None:
        self.example = example
        self.servers = servers
        self.postgres = postgres
        self.deployment = deployment
        self.written: defaultdict[str, list[int]] = defaultdict(list)
        """The numbers that each key's handler must book, in that order."""
        self.query(example.schema.read_text())
        self.query(
            RECORD_RESULTS.format(table=example.result_table, columns=example.result_columns)
        )
        streams = [
            Stream(deployment, SHARDS, MEMBER_LEASE_SECONDS, name, "billing")
            for name in example.streams
        ]
        self.stream = streams[0]
        for stream in streams:
            servers.callback(stream.redis.close)
        # A fault hits the first replica, and the second takes the requests.
        self.faulty = Replica(self)
        self.healthy = Replica(self)
        self.wait_for_replicas()

    def wait_for_replicas(self) -> None:
        for replica in self.faulty, self.healthy:
            wait_until_listening(replica.program, replica.port)
        wait_until(lambda: list(self.stream.members().values()).count("ACTIVE") == 2)

    def query(self, sql: str, *parameters: object) -> list[Any]:
        with psycopg.connect(self.postgres.dsn) as db:
            cursor = db.execute(sql, parameters or None)
            return cursor.fetchall() if cursor.description is not None else []

    def next_number(self, key: str) -> int:
        self.written[key].append(len(self.written[key]) + 1)
        return len(self.written[key])

    def request(self, key: str) -> None:
        """Causes the key's next event through the API."""
        response = self.example.request(self.healthy.client, key, self.next_number(key))
        assert response.is_success, response.text

    def insert(self, db: psycopg.Connection, keys: Iterable[str], **extra_fields: str) -> None:
        """Adds each key's next event to the outbox, without locking the key's row."""
        keys = list(keys)
        events = [self.example.event(key, self.next_number(key)) | extra_fields for key in keys]
        db.execute(
            """
            INSERT INTO outbox (event_id, stream, event_key, data)
            SELECT gen_random_uuid(), 'order-events', * FROM unnest(%s::text[], %s::text[])
            """,
            (keys, [json.dumps(event) for event in events]),
        )

    def booked(self, keys: Iterable[str]) -> dict[str, list[int]]:
        numbers = "array_agg(number ORDER BY position)"
        sql = f"SELECT event_key, {numbers} FROM booked WHERE event_key = ANY(%s) GROUP BY 1"
        return dict(self.query(sql, list(keys)))

    def expect_booked(self, keys: list[str], timeout: float = HEALTHY_WAIT_SECONDS) -> None:
        """Requires every event of the keys once and in order."""
        expected = {key: self.written[key] for key in keys}
        deadline = time.monotonic() + timeout
        while self.booked(keys) != expected and time.monotonic() < deadline:
            time.sleep(0.1)
        booked = self.booked(keys)
        for key in keys:
            assert booked.get(key) == expected[key], f"{key}: {booked.get(key)} of {expected[key]}"

    def expect_flow(self, keys: list[str]) -> None:
        """Requires a new event of each key to be booked, and with it all earlier repeats."""
        for key in keys:
            self.request(key)
        self.expect_booked(keys)

    def strike_at_next_publish(self, fault: Callable[[], None], keys: list[str]) -> None:
        """Writes events until the faulty replica publishes one, and calls `fault` just before."""
        proxy = self.faulty.redis
        proxy.before_publish = fault

        def has_struck() -> bool:
            if not self.query("SELECT FROM outbox LIMIT 1"):
                for key in keys:
                    self.request(key)
            return proxy.before_publish is None

        wait_until(has_struck)
