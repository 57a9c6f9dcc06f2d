#!/usr/bin/env python3
"""Measures handoff latency with and without long polling, and the cost of parked heartbeats.

Usage: long_polling.py [--rsc target/release/rsc] [--hand-overs 10] [--members 5000]

Starts its own Redis and coordinators on loopback ports and prints two tables.
"""
import argparse
import asyncio
import json
import os
import signal
import socket
import statistics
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

    def __init__(self, rsc, **settings):
        self.rsc, self.settings, self.children = rsc, settings, []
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
        self.daemon = self.start(*command, RSC_TELEMETRY__LOG_FILTER="warn", **self.settings)
        until("the coordinator listens", lambda: is_listening(self.port))

    def create(self, stream, shards):
        body = {"initialShardCount": shards, "requestedBy": "bench", "reason": "bench"}
        request = urllib.request.Request(
            f"{self.url}/coord/v1/streams/{stream}", json.dumps(body).encode(), {"Content-Type": "application/json"}
        )
        with urllib.request.urlopen(request, timeout=TIMEOUT) as response:
            assert response.status == 201

    def metric(self, name):
        with urllib.request.urlopen(f"{self.url}/metrics", timeout=TIMEOUT) as response:
            lines = response.read().decode().splitlines()
        return next((float(line.split()[-1]) for line in lines if line.startswith(name + " ")), 0.0)


class Consumer:
    """An `rsc consume` process and its event log."""

    def __init__(self, deployment, name, number, flags):
        self.path = os.path.join(deployment.directory.name, f"{name}-{number}")
        self.read = 0
        self.lines = []
        redis = f"redis://127.0.0.1:{deployment.redis_port}"
        self.started = time.time() * 1e6
        self.child = deployment.start(
            deployment.rsc, "consume", "orders", "orders", "--coordinator", deployment.url, "--redis-url", redis,
            "--member-id", name, "--handler-delay", "20ms", "--batch", "1", "--log", self.path, *flags,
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


def measure_handoffs(rsc, rounds, flags):
    """A second consumer repeatedly joins, takes half of the shards, and leaves."""
    with Deployment(rsc) as deployment:
        deployment.create("orders", SHARDS)
        with socket.create_connection(("127.0.0.1", deployment.redis_port)) as redis:
            for shard in range(SHARDS):
                redis.sendall(b"".join(b"XADD orders:%d * n %d\r\n" % (shard, n) for n in range(MESSAGES)))
                replies = 0
                while replies < MESSAGES:
                    replies += redis.recv(65_536).count(b"\n") / 2
        steady = Consumer(deployment, "steady", 0, flags)
        until("it reads everything", lambda: steady.reads_since(0, SHARDS))
        guests, joins = [], []
        for number in range(rounds):
            guest = Consumer(deployment, "guest", number, flags)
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


class Member:
    """One member's state and its connection."""

    def __init__(self, stream, name):
        self.stream, self.name = stream, name
        self.epoch, self.version, self.token, self.owned = 0, 0, None, []
        self.sequence = int(time.time() * 1_000)
        self.connection = None

    async def send(self, port, wait_ms=0):
        """Sends the next heartbeat."""
        self.sequence += 1
        body = {
            "protocolVersion": 1, "requestId": f"{self.name}-{self.sequence}", "memberId": self.name,
            "memberEpoch": self.epoch, "metadataVersion": self.version, "metadataToken": self.token,
            "runtimeConsumerCapacity": {"runtimeMaxConcurrency": 1, "availableConcurrency": 1},
            "ownedShards": [{"shardIndex": shard} for shard in self.owned],
            "instanceId": f"i-{self.name}", "sequence": self.sequence, "waitMs": wait_ms,
        }
        text = json.dumps({name: value for name, value in body.items() if value is not None}).encode()
        path = f"/coord/v1/streams/{self.stream}/groups/{self.stream}/members/{self.name}/heartbeat"
        head = f"POST {path} HTTP/1.1\r\nhost: bench\r\ncontent-type: application/json\r\ncontent-length: {len(text)}\r\n\r\n"
        if not self.connection:
            self.connection = await asyncio.open_connection("127.0.0.1", port)
        self.connection[1].write(head.encode() + text)
        await self.connection[1].drain()

    def disconnect(self):
        self.connection[1].close()
        self.connection = None

    async def heartbeat(self, port):
        """Sends a heartbeat and returns whether the assignment is unchanged."""
        await self.send(port)
        reader, _ = self.connection
        head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
        length = int(head.split("content-length: ")[1].split("\r\n")[0])
        response = json.loads(await reader.readexactly(length))
        if response.get("status") != "OK":
            return False
        before = self.owned
        self.epoch, self.version, self.token = response["memberEpoch"], response["metadataVersion"], response["metadataToken"]
        self.owned = [shard["shardIndex"] for shard in response["assignment"]["assignedShards"]]
        return self.owned == before and not response["assignment"]["pendingShards"]


class Process:
    """A sample of a process's resource usage."""

    def __init__(self, pid):
        with open(f"/proc/{pid}/status") as status:
            fields = dict(line.split(":", 1) for line in status)
        with open(f"/proc/{pid}/stat") as stat:
            numbers = stat.read().rsplit(") ", 1)[1].split()
        self.memory_kb = int(fields["VmRSS"].split()[0])
        self.threads = int(fields["Threads"])
        self.cpu = (int(numbers[11]) + int(numbers[12])) / os.sysconf("SC_CLK_TCK")


async def heartbeat_all(members, port):
    """Sends one heartbeat per member and returns whether all assignments are unchanged."""
    stable = []
    for start in range(0, len(members), 500):
        stable += await asyncio.gather(*(member.heartbeat(port) for member in members[start : start + 500]))
    return all(stable)


async def measure_parked(rsc, count):
    """Parks `count` heartbeats of one group on one coordinator."""
    # No lease or long poll may expire during the measurement.
    settings = {"HEARTBEAT_INTERVAL": "190s", "MEMBER_LEASE_TTL": "600s", "REBALANCE_TIMEOUT": "600s", "STALE_MEMBER_RETENTION": "1200s"}
    with Deployment(rsc, **{f"RSC_COORDINATION__{name}": value for name, value in settings.items()}) as deployment:
        deployment.create("orders", SHARDS)
        deployment.create("payments", 1)
        members = [Member("orders", f"m{number}") for number in range(count)]
        for _ in range(50):
            if await heartbeat_all(members, deployment.port):
                break
        else:
            sys.exit("the group has not settled")
        # Restart, so that memory usage excludes the initial rebalance.
        deployment.daemon.kill()
        deployment.daemon.wait()
        for member in members:
            member.disconnect()
        deployment.serve()
        bystander = Member("payments", "bystander")
        await bystander.heartbeat(deployment.port)
        await members[0].heartbeat(deployment.port)
        alone = Process(deployment.daemon.pid)
        await heartbeat_all(members, deployment.port)
        before = Process(deployment.daemon.pid)
        for member in members:
            await member.send(deployment.port, 190_000)
        await asyncio.sleep(5)
        waiting = Process(deployment.daemon.pid)
        await asyncio.sleep(10)
        later = Process(deployment.daemon.pid)
        # Scrape last: it loads the group, which would inflate the memory measurement.
        if deployment.metric("rsc_long_polls") != count:
            sys.exit("not all heartbeats are parked")
        latencies = []
        for _ in range(100):
            started = time.monotonic()
            await bystander.heartbeat(deployment.port)
            latencies.append((time.monotonic() - started) * 1_000)
    print(f"\n| {count} parked heartbeats on one coordinator | |\n| --- | ---: |")
    print(f"| base memory, MB | {alone.memory_kb / 1_024:.0f} |")
    print(f"| memory per connection, KB | {(before.memory_kb - alone.memory_kb) / count:.1f} |")
    print(f"| additional memory per long poll, KB | {(max(waiting.memory_kb, later.memory_kb) - before.memory_kb) / count:.1f} |")
    print(f"| threads before and during long polling | {before.threads}, {waiting.threads} |")
    print(f"| CPU during long polling, % of a core | {(later.cpu - waiting.cpu) * 10:.1f} |")
    print(f"| another group's heartbeat meanwhile, median, ms | {statistics.median(latencies):.1f} |")


def main():
    arguments = argparse.ArgumentParser()
    arguments.add_argument("--rsc", default="target/release/rsc")
    arguments.add_argument("--hand-overs", type=int, default=10)
    arguments.add_argument("--members", type=int, default=5_000)
    args = arguments.parse_args()
    if args.hand_overs:
        print("| milliseconds, heartbeat interval 3 s | number | median | 90 % | longest |\n| --- | ---: | ---: | ---: | ---: |")
        for how, flags in (("long polling", []), ("periodic", ["--max-wait", "0s"])):
            until_assigned, latencies, joins = measure_handoffs(args.rsc, args.hand_overs, flags)
            row(f"{how}: from `REVOKED` until the next owner reads", until_assigned)
            row(f"{how}: from `REVOKED` to the next owner's first message", latencies)
            row(f"{how}: from a consumer's start to messages from all its shards", joins)
    if args.members:
        asyncio.run(measure_parked(args.rsc, args.members))


if __name__ == "__main__":
    main()
