#!/usr/bin/env python3
"""Measures handoff latency with and without long polling.

Usage: long_polling.py [--rsc target/release/rsc] [--hand-overs 10]

Starts its own Redis and coordinators on loopback ports and prints a table.
"""
import argparse
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request

SHARDS = 8
MESSAGES = 2_000  # per shard; enough that a new owner always finds a backlog
TIMEOUT = 120


def free_port():
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return listener.getsockname()[1]


def until(what, condition):
    """Polls until the condition holds, or exits on timeout."""
    end = time.monotonic() + TIMEOUT
    while time.monotonic() < end:
        found = condition()
        if found:
            return found
        time.sleep(0.02)
    sys.exit(f"not within {TIMEOUT} s: {what}")


def is_listening(port):
    with socket.socket() as connection:
        return connection.connect_ex(("127.0.0.1", port)) == 0


class Deployment:
    """Runs Redis, a coordinator and any consumers, and kills them on exit."""

    def __init__(self, rsc):
        self.rsc, self.children = rsc, []
        self.directory = tempfile.TemporaryDirectory()
        self.redis_port = free_port()
        self.start("redis-server", "--port", self.redis_port, "--bind", "127.0.0.1", "--save", "", "--dir", self.directory.name)
        until("redis-server listens", lambda: is_listening(self.redis_port))
        self.serve()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for child in self.children:
            child.kill()
            child.wait()
        self.directory.cleanup()

    def start(self, *command, **environment):
        child = subprocess.Popen(
            [str(part) for part in command], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
            env={**os.environ, **environment},
        )
        self.children.append(child)
        return child

    def serve(self):
        self.port = free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        redis = f"redis://127.0.0.1:{self.redis_port}"
        command = [self.rsc, "serve", "--insecure", "--listen", f"127.0.0.1:{self.port}", "--redis-url", redis]
        self.daemon = self.start(*command, RSC_TELEMETRY__LOG_FILTER="warn")
        until("the coordinator listens", lambda: is_listening(self.port))

    def create(self, stream, shards):
        body = {"initialShardCount": shards, "requestedBy": "bench", "reason": "bench"}
        request = urllib.request.Request(
            f"{self.url}/coord/v1/streams/{stream}", json.dumps(body).encode(), {"Content-Type": "application/json"}
        )
        with urllib.request.urlopen(request, timeout=TIMEOUT) as response:
            assert response.status == 201


class Consumer:
    """An `rsc consume` process and its event log."""

    def __init__(self, deployment, name, number):
        self.path = os.path.join(deployment.directory.name, f"{name}-{number}")
        self.read = 0
        self.lines = []
        redis = f"redis://127.0.0.1:{deployment.redis_port}"
        self.started = time.time() * 1e6
        self.child = deployment.start(
            deployment.rsc, "consume", "orders", "orders", "--coordinator", deployment.url, "--redis-url", redis,
            "--member-id", name, "--handler-delay", "20ms", "--concurrency", "1", "--read-ahead", "1",
            "--log", self.path,
        )

    def events(self):
        """Returns all events logged so far."""
        if os.path.exists(self.path):
            with open(self.path, "rb") as log:
                log.seek(self.read)
                text = log.read()
            text = text[: text.rfind(b"\n") + 1]
            self.read += len(text)
            self.lines += [json.loads(line) for line in text.splitlines()]
        return self.lines

    def reads_since(self, at_us, shards):
        """Returns when `shards` shards had each delivered a message after `at_us`, or None."""
        first = {}
        for line in self.events():
            if line["event"] == "delivered" and line["atUs"] > at_us:
                first.setdefault(line["shard"], line["atUs"])
        return max(first.values()) if len(first) >= shards else None

    def stop(self):
        self.child.send_signal(signal.SIGTERM)
        self.child.wait(TIMEOUT)


def measure_handoffs(rsc, rounds):
    """A second consumer repeatedly joins, takes half of the shards, and leaves."""
    with Deployment(rsc) as deployment:
        deployment.create("orders", SHARDS)
        with socket.create_connection(("127.0.0.1", deployment.redis_port)) as redis:
            for shard in range(SHARDS):
                redis.sendall(b"".join(b"XADD orders:%d * n %d\r\n" % (shard, n) for n in range(MESSAGES)))
                replies = 0
                while replies < MESSAGES:
                    replies += redis.recv(65_536).count(b"\n") / 2
        steady = Consumer(deployment, "steady", 0)
        until("it reads everything", lambda: steady.reads_since(0, SHARDS))
        guests, joins = [], []
        for number in range(rounds):
            guest = Consumer(deployment, "guest", number)
            guests.append(guest)
            joins.append(until("the guest reads", lambda: guest.reads_since(0, SHARDS // 2)) - guest.started)
            left = time.time() * 1e6
            guest.stop()
            until("the other one reads everything again", lambda: steady.reads_since(left, SHARDS))
        steady.stop()
        lines = steady.events() + [line for guest in guests for line in guest.events()]
    revoked_at, until_assigned, latencies = {}, [], []
    for line in sorted(lines, key=lambda line: line["atUs"]):
        if line["event"] == "revoked":
            revoked_at[line["shard"]] = line["atUs"]
        elif line["event"] == "assigned" and line["shard"] in revoked_at:
            until_assigned.append(line["atUs"] - revoked_at[line["shard"]])
        elif line["event"] == "delivered" and line["shard"] in revoked_at:
            latencies.append(line["atUs"] - revoked_at.pop(line["shard"]))
    return until_assigned, latencies, joins


def row(name, times):
    times = sorted(time / 1_000 for time in times)
    at = [times[(len(times) - 1) * part // 100] for part in (50, 90, 100)]
    print(f"| {name} | {len(times)} |", " | ".join(f"{time:.0f}" for time in at), "|")


def main():
    arguments = argparse.ArgumentParser()
    arguments.add_argument("--rsc", default="target/release/rsc")
    arguments.add_argument("--hand-overs", type=int, default=10)
    args = arguments.parse_args()
    print("| milliseconds, heartbeat interval 3 s | number | median | 90 % | longest |\n| --- | ---: | ---: | ---: | ---: |")
    until_assigned, latencies, joins = measure_handoffs(args.rsc, args.hand_overs)
    row("from `REVOKED` until the next owner reads", until_assigned)
    row("from `REVOKED` to the next owner's first message", latencies)
    row("from a consumer's start to messages from all its shards", joins)


if __name__ == "__main__":
    main()
