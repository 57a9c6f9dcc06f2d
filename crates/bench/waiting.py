#!/usr/bin/env python3
"""Waiting heartbeats (protocol 4.5): how long a hand-over takes with and without them, and what members cost that wait.

Usage: waiting.py [--rsc target/release/rsc] [--hand-overs 10] [--members 5000]

Starts a Redis and coordinators of its own on loopback ports, prints two tables, and ends by itself. Standard library only. What the
figures mean: docs/waiting.md.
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
RECORDS = 2_000  # of each shard: more than is handled meanwhile, so whoever may read finds something
PATIENCE = 120


def free_port():
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return listener.getsockname()[1]


def until(what, condition):
    """Waits for a condition, not for ever."""
    end = time.monotonic() + PATIENCE
    while time.monotonic() < end:
        found = condition()
        if found:
            return found
        time.sleep(0.02)
    sys.exit(f"not within {PATIENCE} s: {what}")


def answers(port):
    with socket.socket() as connection:
        return connection.connect_ex(("127.0.0.1", port)) == 0


class Place:
    """A Redis, a coordinator, and whoever else is started; all end with it."""

    def __init__(self, rsc, **settings):
        self.rsc, self.settings, self.children = rsc, settings, []
        self.directory = tempfile.TemporaryDirectory()
        self.redis_port = free_port()
        self.start("redis-server", "--port", self.redis_port, "--bind", "127.0.0.1", "--save", "", "--dir", self.directory.name)
        until("redis-server answers", lambda: answers(self.redis_port))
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
        until("the coordinator answers", lambda: answers(self.port))

    def create(self, stream, shards):
        body = {"initialShardCount": shards, "requestedBy": "bench", "reason": "bench"}
        request = urllib.request.Request(
            f"{self.url}/coord/v1/streams/{stream}", json.dumps(body).encode(), {"Content-Type": "application/json"}
        )
        with urllib.request.urlopen(request, timeout=PATIENCE) as answer:
            assert answer.status == 201

    def metric(self, name):
        with urllib.request.urlopen(f"{self.url}/metrics", timeout=PATIENCE) as answer:
            lines = answer.read().decode().splitlines()
        return next((float(line.split()[-1]) for line in lines if line.startswith(name + " ")), 0.0)


class Consumer:
    """`rsc consume`, and what it writes down."""

    def __init__(self, place, name, number, flags):
        self.path = os.path.join(place.directory.name, f"{name}-{number}")
        self.read = 0
        self.lines = []
        redis = f"redis://127.0.0.1:{place.redis_port}"
        self.started = time.time() * 1e6
        self.child = place.start(
            place.rsc, "consume", "orders", "orders", "--coordinator", place.url, "--redis-url", redis,
            "--member-id", name, "--handler-delay", "20ms", "--batch", "1", "--log", self.path, *flags,
        )

    def news(self):
        """All lines so far."""
        if os.path.exists(self.path):
            with open(self.path, "rb") as log:
                log.seek(self.read)
                text = log.read()
            text = text[: text.rfind(b"\n") + 1]
            self.read += len(text)
            self.lines += [json.loads(line) for line in text.splitlines()]
        return self.lines

    def reads_since(self, at_us, shards):
        """When it had read records of so many shards after this instant; nothing before that."""
        first = {}
        for line in self.news():
            if line["event"] == "delivered" and line["atUs"] > at_us:
                first.setdefault(line["shard"], line["atUs"])
        return max(first.values()) if len(first) >= shards else None

    def stop(self):
        self.child.send_signal(signal.SIGTERM)
        self.child.wait(PATIENCE)


def hand_overs(rsc, rounds, flags):
    """One consumer reads everything; another one comes, gets half of it, and leaves, again and again."""
    with Place(rsc) as place:
        place.create("orders", SHARDS)
        with socket.create_connection(("127.0.0.1", place.redis_port)) as redis:
            for shard in range(SHARDS):
                redis.sendall(b"".join(b"XADD orders:%d * n %d\r\n" % (shard, n) for n in range(RECORDS)))
                told = 0
                while told < RECORDS:
                    told += redis.recv(65_536).count(b"\n") / 2
        steady = Consumer(place, "steady", 0, flags)
        until("it reads everything", lambda: steady.reads_since(0, SHARDS))
        guests, joins = [], []
        for number in range(rounds):
            guest = Consumer(place, "guest", number, flags)
            guests.append(guest)
            joins.append(until("the guest reads", lambda: guest.reads_since(0, SHARDS // 2)) - guest.started)
            left = time.time() * 1e6
            guest.stop()
            until("the other one reads everything again", lambda: steady.reads_since(left, SHARDS))
        steady.stop()
        lines = steady.news() + [line for guest in guests for line in guest.news()]
    given_back, begun, took = {}, [], []
    for line in sorted(lines, key=lambda line: line["atUs"]):
        if line["event"] == "revoked":
            given_back[line["shard"]] = line["atUs"]
        elif line["event"] == "assigned" and line["shard"] in given_back:
            begun.append(line["atUs"] - given_back[line["shard"]])
        elif line["event"] == "delivered" and line["shard"] in given_back:
            took.append(line["atUs"] - given_back.pop(line["shard"]))
    return begun, took, joins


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

    async def ask(self, port, wait_ms=0):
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

    def hang_up(self):
        self.connection[1].close()
        self.connection = None

    async def beat(self, port):
        """One heartbeat; whether it brought nothing new."""
        await self.ask(port)
        reader, _ = self.connection
        head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
        length = int(head.split("content-length: ")[1].split("\r\n")[0])
        answer = json.loads(await reader.readexactly(length))
        if answer.get("status") != "OK":
            return False
        before = self.owned
        self.epoch, self.version, self.token = answer["memberEpoch"], answer["metadataVersion"], answer["metadataToken"]
        self.owned = [shard["shardIndex"] for shard in answer["assignment"]["assignedShards"]]
        return self.owned == before and not answer["assignment"]["pendingShards"]


class Process:
    """What /proc says about one."""

    def __init__(self, pid):
        with open(f"/proc/{pid}/status") as status:
            fields = dict(line.split(":", 1) for line in status)
        with open(f"/proc/{pid}/stat") as stat:
            numbers = stat.read().rsplit(") ", 1)[1].split()
        self.memory_kb = int(fields["VmRSS"].split()[0])
        self.threads = int(fields["Threads"])
        self.cpu = (int(numbers[11]) + int(numbers[12])) / os.sysconf("SC_CLK_TCK")


async def everybody(members, port):
    """A heartbeat of each, 500 at a time; whether none brought anything new."""
    calm = []
    for some in range(0, len(members), 500):
        calm += await asyncio.gather(*(member.beat(port) for member in members[some : some + 500]))
    return all(calm)


async def crowd(rsc, count):
    """Lets so many members of one group wait with one coordinator."""
    # Nobody expires, and no wait ends by itself while it is measured.
    settings = {"HEARTBEAT_INTERVAL": "190s", "MEMBER_LEASE_TTL": "600s", "REBALANCE_TIMEOUT": "600s", "STALE_MEMBER_RETENTION": "1200s"}
    with Place(rsc, **{f"RSC_COORDINATION__{name}": value for name, value in settings.items()}) as place:
        place.create("orders", SHARDS)
        place.create("parcels", 1)
        members = [Member("orders", f"m{number}") for number in range(count)]
        for _ in range(50):
            if await everybody(members, place.port):
                break
        else:
            sys.exit("the group has not settled")
        # Another process: its memory has no trace of how the group came about.
        place.daemon.kill()
        place.daemon.wait()
        for member in members:
            member.hang_up()
        place.serve()
        bystander = Member("parcels", "bystander")
        await bystander.beat(place.port)
        await members[0].beat(place.port)
        alone = Process(place.daemon.pid)
        await everybody(members, place.port)
        before = Process(place.daemon.pid)
        for member in members:
            await member.ask(place.port, 190_000)
        await asyncio.sleep(5)
        waiting = Process(place.daemon.pid)
        await asyncio.sleep(10)
        later = Process(place.daemon.pid)
        # Only now: a look at /metrics loads the group, which would count as the members' memory.
        if place.metric("rsc_heartbeats_waiting") != count:
            sys.exit("not everybody waits")
        took = []
        for _ in range(100):
            asked = time.monotonic()
            await bystander.beat(place.port)
            took.append((time.monotonic() - asked) * 1_000)
    print(f"\n| {count} members that wait with one coordinator | |\n| --- | ---: |")
    print(f"| memory without them, MB | {alone.memory_kb / 1_024:.0f} |")
    print(f"| each one's open connection, KB | {(before.memory_kb - alone.memory_kb) / count:.1f} |")
    print(f"| each one's waiting, KB more | {(max(waiting.memory_kb, later.memory_kb) - before.memory_kb) / count:.1f} |")
    print(f"| threads before, and while they wait | {before.threads}, {waiting.threads} |")
    print(f"| processor time while they wait, % of a core | {(later.cpu - waiting.cpu) * 10:.1f} |")
    print(f"| another group's heartbeat meanwhile, median, ms | {statistics.median(took):.1f} |")


def main():
    arguments = argparse.ArgumentParser()
    arguments.add_argument("--rsc", default="target/release/rsc")
    arguments.add_argument("--hand-overs", type=int, default=10)
    arguments.add_argument("--members", type=int, default=5_000)
    given = arguments.parse_args()
    if given.hand_overs:
        print("| milliseconds, heartbeat interval 3 s | number | median | 90 % | longest |\n| --- | ---: | ---: | ---: | ---: |")
        for how, flags in (("waiting", []), ("not waiting", ["--max-wait", "0s"])):
            begun, took, joins = hand_overs(given.rsc, given.hand_overs, flags)
            row(f"{how}: from `REVOKED` until the next owner reads", begun)
            row(f"{how}: from `REVOKED` to the next owner's first record", took)
            row(f"{how}: from a consumer's start to records of all its shards", joins)
    if given.members:
        asyncio.run(crowd(given.rsc, given.members))


if __name__ == "__main__":
    main()
