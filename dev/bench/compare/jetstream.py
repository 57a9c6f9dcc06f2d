"""Runs one NATS server with JetStream on loopback."""

import contextlib
import os
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from broker import free_addresses

VERSION = "2.15.4"
START_TIMEOUT = 30


def install_server(work: Path) -> Path:
    """Builds the server from its Go module, and returns its path."""
    command = ["go", "install", f"github.com/nats-io/nats-server/v2@v{VERSION}"]
    subprocess.run(command, env=os.environ | {"GOBIN": str(work)}, check=True)
    return work / "nats-server"


@contextlib.contextmanager
def start_server(program: Path) -> Iterator[tuple[str, int]]:
    """Yields the URL and the process ID of an empty server."""
    address, _ = free_addresses()
    host, port = address.split(":")
    with tempfile.TemporaryDirectory() as directory:
        command = [program, "--jetstream", "--store_dir", directory, "--addr", host, "--port", port]
        with subprocess.Popen(command, stderr=subprocess.DEVNULL) as process:
            try:
                wait_until_listening(host, int(port))
                yield f"nats://{address}", process.pid
            finally:
                process.kill()


def wait_until_listening(host: str, port: int) -> None:
    deadline = time.monotonic() + START_TIMEOUT
    while time.monotonic() < deadline:
        with contextlib.suppress(ConnectionRefusedError), socket.create_connection((host, port)):
            return
        time.sleep(0.05)
    raise RuntimeError("the NATS server has not started")
