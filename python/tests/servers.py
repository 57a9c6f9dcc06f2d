"""Real Redis servers and coordinators on loopback, for the tests and the benchmark."""

import contextlib
import json
import os
import random
import re
import socket
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeVar

from redis import Redis

T = TypeVar("T")

ROOT = Path(__file__).resolve().parents[2]
RSC = os.environ.get("RSC_TEST_BINARY", str(ROOT / "target/debug/rsc"))
REDIS_SERVER = os.environ.get("RSC_TEST_REDIS_SERVER", "redis-server")
# The environment without the variables that configure `rsc`.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("RSC_")}


def wait_until(condition: Callable[[], T | None], timeout: float = 45) -> T:
    deadline = time.monotonic() + timeout
    while not (value := condition()):
        assert time.monotonic() < deadline, "timed out waiting for a condition"
        time.sleep(0.02)
    return value


def free_port() -> int:
    """Returns a port below the ephemeral range, as is its cluster bus port, 10000 higher."""
    while True:
        port = random.randrange(12_000, 22_000)
        if not is_listening(port) and not is_listening(port + 10_000):
            return port


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def http(url: str, body: object = None, method: str | None = None) -> Any:
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"Content-Type": "application/json"}, method=method)
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
        return json.load(response)


class Servers(contextlib.ExitStack):
    """Starts processes, and kills them on exit. Their output goes to files in `directory`."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.directory = directory
        self._count = 0

    def spawn(self, *command: str, **environment: str) -> tuple[subprocess.Popen[bytes], Path]:
        self._count += 1
        log = self.directory / f"{self._count}.log"
        with log.open("wb") as output:
            process = subprocess.Popen(
                command,
                cwd=self.directory,
                env=ENVIRONMENT | environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
            )
        self.callback(process.wait)
        self.callback(process.kill)
        return process, log

    def redis(self, config: str = "", *arguments: str) -> int:
        """Starts a server and returns its port, which `config` can refer to as `{port}`."""
        port = free_port()
        file = self.directory / f"redis-{port}.conf"
        file.write_text(f"port {port}\nbind 127.0.0.1\nsave ''\n{config.format(port=port)}\n")
        self.spawn(REDIS_SERVER, str(file), *arguments)
        wait_until(lambda: is_listening(port))
        return port

    def client(self, port: int) -> Redis:
        client = Redis("127.0.0.1", port)
        self.callback(client.close)
        return client

    def coordinator(self, config: str, *arguments: str) -> str:
        """Starts a coordinator and returns its `host:port`."""
        file = self.directory / f"rsc-{self._count}.toml"
        file.write_text(config)
        process, log = self.spawn(
            RSC, "serve", "--listen", "127.0.0.1:0", "--config", str(file), *arguments
        )

        def address() -> re.Match[str] | None:
            assert process.poll() is None, log.read_text()
            return re.search(r': listening .*addr="?([\d.:]+)\b.*\n', log.read_text())

        return wait_until(address)[1]


@contextlib.contextmanager
def deployment(directory: Path, config: str = "") -> Iterator[tuple[str, str]]:
    """Runs Redis and a coordinator without authentication, and gives their URLs."""
    with Servers(directory) as servers:
        url = f"redis://127.0.0.1:{servers.redis()}"
        yield f"http://{servers.coordinator(config, '--insecure', '--redis-url', url)}", url
