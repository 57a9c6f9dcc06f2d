"""Runs the processes of one application, with a Redis and a coordinator of their own.

A publisher reads lines from its standard input. Each is a JSON list of `[key, order]`. An order
tells the handler to take `seconds`, and whether it then `fails`. One with `sentAt` is a *probe*: a
message of a healthy key, whose wait is measured.

A worker prints `["probe", sentAt, startedAt]` when it has handled a probe, and
`["progress", count, time]` after its first success and every thousandth. Times are Unix seconds.
It takes its options from the variables `CONCURRENCY` and `TENANT_SEPARATOR`.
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
from dataclasses import dataclass
from pathlib import Path

from rsc.testing import Deployment

HERE = Path(__file__).resolve().parent
JAVA_BUILD = HERE.parents[2] / "java/client/target"
SHARDS = 12
PUBLISH_BATCH = 500
PUBLISH_TIMEOUT = 120
POLL_INTERVAL = 0.05

Message = tuple[str, dict[str, object]]


@dataclass(frozen=True)
class Contender:
    name: str
    # The first argument of the application.
    system: str
    # A directory from scripts/build-clients.
    build: Path
    # Where the Node application finds its packages. `None` selects the Python application.
    node_packages: Path | None = None
    concurrency: int = 64
    # Empty for a consumer without tenants.
    tenant_separator: str = ""
    # Whether the worker is the one in Java, which only reports its progress.
    consumes_in_java: bool = False

    def command(self, role: str) -> list[str | Path]:
        if self.consumes_in_java and role == "consume":
            parts = (str(JAVA_BUILD / part) for part in ("classes", "test-classes", "dependency/*"))
            return ["java", "-cp", ":".join(parts), "dev.rsc.BenchmarkWorker"]
        if self.node_packages:
            return ["node", HERE / "application.mjs", self.system, role, self.node_packages]
        return [sys.executable, HERE / "application.py", self.system, role]


def rsc_in_node(build: Path) -> Contender:
    return Contender("rsc, Node", "rsc", build, build / "node")


def rsc_in_python(build: Path) -> Contender:
    return Contender("rsc, Python", "rsc", build)


class Application:
    """A publisher or a worker."""

    def __init__(self, command: list[str | Path], environment: dict[str, str]) -> None:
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

    def publish(self, messages: list[Message]) -> None:
        for first in range(0, len(messages), PUBLISH_BATCH):
            line = json.dumps(messages[first : first + PUBLISH_BATCH])
            try:
                print(line, file=self._process.stdin, flush=True)
            except BrokenPipeError:
                raise self._failure() from None

    def finish_publishing(self) -> None:
        self._process.stdin.close()
        if self._process.wait(PUBLISH_TIMEOUT) != 0:
            raise self._failure()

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

    def __init__(self, contender: Contender, deployment: Deployment) -> None:
        self.applications: list[Application] = []
        self._contender = contender
        self._environment = {
            **{name: value for name, value in os.environ.items() if not name.startswith("RSC_")},
            "RSC_COORDINATOR": deployment.coordinator_url,
            "RSC_REDIS_URL": deployment.redis_url,
            "PATH": f"{contender.build}:{os.environ['PATH']}",
            "PYTHONPATH": str(contender.build / "python"),
            "CONCURRENCY": str(contender.concurrency),
            "TENANT_SEPARATOR": contender.tenant_separator,
        }

    def start(self, role: str) -> Application:
        application = Application(self._contender.command(role), self._environment)
        self.applications.append(application)
        return application

    def publish(self, messages: list[Message]) -> None:
        publisher = self.start("publish")
        publisher.publish(messages)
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
def start_trial(contender: Contender) -> Iterator[Trial]:
    # The helper needs the program of its own build, whichever build is measured.
    own_build = Path(inspect.getfile(Deployment)).parents[2]
    with Deployment(rsc=own_build / "rsc") as deployment:
        if contender.system == "rsc":
            deployment.create_stream("orders", "billing", shards=SHARDS)
        trial = Trial(contender, deployment)
        try:
            yield trial
        finally:
            for application in trial.applications:
                application.kill()
