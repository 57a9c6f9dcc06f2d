"""Runs the processes of one application, with a Redis, a NATS or a Kafka topic of their own.

A publisher reads lines from its standard input. Each is a JSON list of `[key, order]`. An order
tells the handler to take `seconds`, and whether it then `fails`. One with `sentAt` is a *probe*: a
message of a healthy key, whose wait is measured.

A worker prints `["probe", sentAt, startedAt]` when it has handled a probe, and
`["progress", count, time]` after its first success and every thousandth. Times are Unix seconds.
It takes its options from the variables `CONCURRENCY` and `TENANT_SEPARATOR`.

A publisher in the role `flood` publishes its first line again and again, and prints its progress
after each confirmation.
"""

import contextlib
import inspect
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import jetstream
import processes
from broker import Broker
from classpaths import JAVA, NO_LOG, compile_program

from rsc.testing import Deployment

HERE = Path(__file__).resolve().parent
PUBLISH_TIMEOUT = 120
POLL_INTERVAL = 0.05
BASELINE_SUFFIX = ", baseline"

Message = tuple[str, dict[str, object]]
Command = tuple[str | Path, ...]


@dataclass(frozen=True)
class Contender:
    # Ours start with "rsc".
    name: str
    # It gets the role as its last argument.
    command: Command
    # A directory from scripts/build-clients.
    build: Path
    concurrency: int = 64
    # For Kafka, the partitions.
    shards: int = 12
    # Empty for a consumer without tenants.
    tenant_separator: str = ""
    # `None` for a contender on Redis.
    broker: Broker | None = None
    # The server's program, for a contender on NATS.
    nats_server: Path | None = None


def is_ours(contender_name: str) -> bool:
    return contender_name.startswith("rsc")


def java_command(main_class: str, libraries: list[Path], work: Path) -> Command:
    return (*JAVA, NO_LOG, "-cp", compile_program(main_class, libraries, work), main_class)


def rsc_in_java(build: Path, work: Path) -> Contender:
    libraries = [build / "java/classes", build / "java/dependency/*"]
    return Contender("rsc, Java", java_command("OnRsc", libraries, work), build)


def go_command(system: str, work: Path) -> Command:
    """The library is that of the working tree, whichever build has the `rsc` program."""
    program = work / "go-application"
    subprocess.run(["go", "build", "-o", program, "."], cwd=HERE / "go", check=True)
    return (program, system)


def rsc_in_go(build: Path, work: Path) -> Contender:
    return Contender("rsc, Go", go_command("rsc", work), build)


def rsc_in_node(build: Path) -> Contender:
    return Contender("rsc, Node", ("node", HERE / "application.mjs", "rsc", build / "node"), build)


def rsc_in_python(build: Path) -> Contender:
    return Contender("rsc, Python", (sys.executable, HERE / "application.py", "rsc"), build)


def as_baseline(contender: Contender) -> Contender:
    """Names a contender of an older build, so that it can take turns with the current one."""
    return replace(contender, name=f"{contender.name}{BASELINE_SUFFIX}")


@dataclass(frozen=True)
class Servers:
    # The variables with which an application finds them.
    variables: dict[str, str]
    pids: set[int]


class Application:
    """A publisher or a worker."""

    def __init__(self, command: Command, environment: dict[str, str]) -> None:
        # When each probe's successful call started, by the time at which the probe was sent.
        self.probes: dict[float, float] = {}
        # When each count of successes was reached.
        self.progress: dict[int, float] = {}
        self._log = tempfile.TemporaryFile()
        self._process = subprocess.Popen(
            command,
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._log,
            text=True,
            process_group=0,
        )
        threading.Thread(target=self._read_events, daemon=True).start()

    def _read_events(self) -> None:
        events = {"probe": self.probes, "progress": self.progress}
        for line in self._process.stdout:
            kind, subject, moment = json.loads(line)
            events[kind].setdefault(subject, moment)

    def publish(self, batch: list[Message]) -> None:
        try:
            print(json.dumps(batch), file=self._process.stdin, flush=True)
        except BrokenPipeError:
            raise self._failure() from None

    def finish_publishing(self) -> None:
        self._process.stdin.close()
        if self._process.wait(PUBLISH_TIMEOUT) != 0:
            raise self._failure()

    def peak_mebibytes(self) -> float:
        """Includes the child processes."""
        return processes.peak_mebibytes(processes.family(self._process.pid))

    def check(self) -> None:
        """Raises if the process has failed by itself, so that this is not taken for a long wait."""
        if not self._log.closed and self._process.poll():
            raise self._failure()

    def kill(self) -> None:
        """Sends SIGKILL to the process and its children, as the crash of a container does."""
        if self._process.poll() is None:
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()
        self._log.close()

    def _failure(self) -> Exception:
        self._log.seek(0)
        last_lines = b"".join(self._log.readlines()[-20:]).decode(errors="replace")
        return RuntimeError(f"{self._process.args} has failed:\n{last_lines}")


class Trial:
    """One run of one scenario."""

    def __init__(self, contender: Contender, servers: Servers) -> None:
        self.servers = servers
        self.applications: list[Application] = []
        self._contender = contender
        self._environment = {
            **{name: value for name, value in os.environ.items() if not name.startswith("RSC_")},
            **servers.variables,
            "PATH": f"{contender.build}:{os.environ['PATH']}",
            "PYTHONPATH": str(contender.build / "python"),
            "CONCURRENCY": str(contender.concurrency),
            "TENANT_SEPARATOR": contender.tenant_separator,
        }

    def start(self, role: str) -> Application:
        application = Application((*self._contender.command, role), self._environment)
        self.applications.append(application)
        return application

    def publish(self, messages: list[Message], batch_size: int) -> None:
        publisher = self.start("publish")
        for first in range(0, len(messages), batch_size):
            publisher.publish(messages[first : first + batch_size])
        publisher.finish_publishing()

    def wait_until(self, condition: Callable[[], object], timeout: float) -> bool:
        """Returns whether the condition came true within `timeout` seconds."""
        deadline = time.monotonic() + timeout
        while not condition():
            for application in self.applications:
                application.check()
            if time.monotonic() >= deadline:
                return False
            time.sleep(POLL_INTERVAL)
        return True


@contextlib.contextmanager
def start_servers(contender: Contender) -> Iterator[Servers]:
    if broker := contender.broker:
        topic = broker.create_topic(contender.shards)
        yield Servers({"KAFKA_BROKER": broker.address, "KAFKA_TOPIC": topic}, {broker.pid})
        # Its partitions would slow the broker in later trials, each of which gets a new Redis.
        broker.delete_topic(topic)
        return
    if contender.nats_server:
        with jetstream.start_server(contender.nats_server) as (url, pid):
            yield Servers({"NATS_URL": url}, {pid})
        return
    # The helper needs the program of its own build, whichever build is measured.
    own_build = Path(inspect.getfile(Deployment)).parents[2]
    earlier_pids = processes.family(os.getpid())
    with Deployment(rsc=own_build / "rsc") as deployment:
        pids = processes.family(os.getpid()) - earlier_pids
        if is_ours(contender.name):
            deployment.create_stream("orders", "billing", shards=contender.shards)
        else:
            # The other libraries do not use the coordinator.
            pids = {pid for pid in pids if processes.status(pid)["Name"] != "rsc"}
        urls = {
            "RSC_COORDINATOR": deployment.coordinator_url,
            "RSC_REDIS_URL": deployment.redis_url,
        }
        yield Servers(urls, pids)


@contextlib.contextmanager
def start_trial(contender: Contender) -> Iterator[Trial]:
    with start_servers(contender) as servers:
        trial = Trial(contender, servers)
        try:
            yield trial
        finally:
            for application in trial.applications:
                application.kill()
