"""Runs Redis and a coordinator for tests with `rsc dev`, which cannot outlive its parent."""

import contextlib
import os
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Iterator

from .errors import StartError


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


@contextlib.contextmanager
def run_servers(rsc: str, redis_server: str, config: str) -> Iterator[list[str]]:
    """Yields the URLs of the coordinator and of Redis. `config` is TOML."""
    try:
        process = subprocess.Popen(
            [rsc, "dev", f"--for-tests={config}", f"--redis-server={redis_server}"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            encoding="utf-8",
            errors="replace",
            # A Ctrl-C for the parent's process group does not reach this one.
            process_group=0,
        )
    except OSError as error:
        raise StartError(f"failed to start {rsc}: {error}") from error
    assert process.stdout and process.stderr
    parent = os.getpid()
    try:
        urls = process.stdout.readline().split()
        if not urls:
            raise StartError(f"failed to start the servers:\n{process.stderr.read()}")
        yield urls
    finally:
        # A forked child also gets here, when it collects this generator at its exit.
        if os.getpid() == parent:
            # Closing the pipe is not enough while a forked child has it open.
            process.communicate("\n")
