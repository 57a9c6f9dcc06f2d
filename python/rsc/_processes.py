"""Runs Redis and coordinators for tests, as processes that cannot outlive their parent."""

import contextlib
import os
import re
import shutil
import socket
import subprocess
import sys
import sysconfig
import tempfile
import time
from pathlib import Path

from .errors import StartError

_START_TIMEOUT = 30
_PORT_ATTEMPTS = 5
# Waits for a line, or for the end of its input, which follows even if the parent is killed.
_WATCHDOG = 'read -r line; rm -rf "$1"; kill -s KILL 0'


def find_program(*names: str, hint: str) -> str:
    """Looks in the interpreter's environment first, which need not be activated, then on `PATH`."""
    directories = [os.path.dirname(sys.executable), sysconfig.get_path("scripts")]
    path = os.pathsep.join([*directories, *os.get_exec_path()])
    for name in names:
        if program := shutil.which(name, path=path):
            return program
    error = StartError(f"cannot find {' or '.join(names)} on PATH or beside {sys.executable}")
    error.add_note(f"hint: {hint}")
    raise error


def environment() -> dict[str, str]:
    """Returns the environment without the variables that configure `rsc`."""
    return {name: value for name, value in os.environ.items() if not name.startswith("RSC_")}


class Processes(contextlib.ExitStack):
    """A process group and a temporary directory for its files. Closing it removes both."""

    def __init__(self) -> None:
        super().__init__()
        self.directory = Path(tempfile.mkdtemp(prefix="rsc-"))
        self._count = 0
        # A Ctrl-C for the parent's process group does not reach this one.
        self._watchdog = subprocess.Popen(
            ["/bin/sh", "-c", _WATCHDOG, "rsc-watchdog", self.directory],
            env={"PATH": os.pathsep.join([*os.get_exec_path(), os.defpath])},
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            process_group=0,
        )
        # Closing the pipe is not enough while a forked child has it open.
        self.callback(self._watchdog.communicate, b"\n")

    def spawn(self, *command: str, **variables: str) -> tuple[subprocess.Popen[bytes], Path]:
        """Returns the process and the file with its output."""
        self._count += 1
        log = self.directory / f"{self._count}.log"
        with log.open("wb") as output:
            process = subprocess.Popen(
                command,
                cwd=self.directory,
                env=environment() | variables,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                process_group=self._watchdog.pid,
            )
        self.callback(process.wait)
        self.callback(process.kill)
        return process, log

    def start_redis(self, program: str) -> int:
        """Returns the port. Redis cannot pick one, so this tries another if it has been taken."""
        attempts = 0
        while True:
            attempts += 1
            with socket.create_server(("127.0.0.1", 0)) as probe:
                port: int = probe.getsockname()[1]
            command = [program, "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
            try:
                self._start(command, "Ready to accept connections")
                return port
            except StartError as error:
                if attempts == _PORT_ATTEMPTS or "Address already in use" not in str(error):
                    raise

    def start_coordinator(self, program: str, config: str, *arguments: str) -> str:
        """Returns the `host:port`. `config` is TOML."""
        file = self.directory / f"rsc-{self._count}.toml"
        file.write_text(config, encoding="utf-8")
        command = [program, "serve", "--listen", "127.0.0.1:0", "--config", str(file), *arguments]
        # The address is read from the log, whatever `config` says about logging.
        logging = {"RSC_TELEMETRY__LOG_FORMAT": "text", "RSC_TELEMETRY__LOG_FILTER": "info"}
        return self._start(command, r' listening addr="?([\d.:]+)\b.*\n', **logging)[1]

    def _start(self, command: list[str], ready: str, **variables: str) -> re.Match[str]:
        """Waits for the pattern `ready` in the output. An open port could be another process's."""
        # A relative path would be resolved in the temporary directory.
        command = [os.path.abspath(shutil.which(command[0]) or command[0]), *command[1:]]
        try:
            process, log = self.spawn(*command, **variables)
        except OSError as error:
            raise StartError(f"failed to start {command[0]}: {error}") from error
        deadline = time.monotonic() + _START_TIMEOUT
        while True:
            has_exited = process.poll() is not None
            output = log.read_text(encoding="utf-8", errors="replace")
            if match := re.search(ready, output):
                return match
            if has_exited or time.monotonic() > deadline:
                raise StartError(f"failed to start {command[0]}:\n{output}")
            time.sleep(0.005)
