"""A throwaway PostgreSQL server for the tests. It is not for production."""

import os
import pwd
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Any, Self

# Waits for a line, or for the end of its input, which follows even if the parent is killed.
_CLEAN_UP = 'read -r line; "$1" stop -D "$2/data" -m immediate; rm -rf "$2"'


class Postgres:
    """An empty server that listens on a private Unix socket, until its `with` block ends."""

    dsn: str
    """The connection URL. The user and the database are both `postgres`, without a password."""
    host: str
    """The directory of the socket."""

    def __init__(self, port: int | None = None) -> None:
        """With a `port`, the server also lets every user of this machine in through loopback."""
        self.port = port

    def __enter__(self) -> Self:
        self._program = _find_pg_ctl()
        # The path of a socket must be short, which TMPDIR may not be.
        self.host = tempfile.mkdtemp(prefix="postgres-", dir="/tmp")
        self.dsn = f"postgresql://postgres@/postgres?host={self.host}"
        if self.port is not None:
            self.dsn += f"&port={self.port}"
        self._options: dict[str, Any] = {"cwd": self.host, "start_new_session": True}
        if os.geteuid() == 0:
            # PostgreSQL refuses to run as root.
            user = pwd.getpwnam("nobody")
            os.chown(self.host, user.pw_uid, user.pw_gid)
            self._options |= {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}
        self._cleaner = subprocess.Popen(
            ["/bin/sh", "-c", _CLEAN_UP, "sh", self._program, self.host],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            **self._options,
        )
        try:
            self._pg_ctl("init", "-o", "-U postgres -A trust -E UTF8 --no-locale --no-sync")
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._cleaner.communicate(b"\n")

    def start(self) -> None:
        """Starts the stopped server, and waits until it accepts connections."""
        tcp = "-h ''" if self.port is None else f"-h 127.0.0.1 -p {self.port}"
        self._pg_ctl("start", "-l", "log", "-o", f"{tcp} -k {self.host} -c fsync=off")

    def stop(self) -> None:
        """Stops the server, which aborts all transactions and closes all connections."""
        self._pg_ctl("stop", "-m", "fast")

    def restart(self) -> None:
        """Stops and starts the server, which keeps its data and its address."""
        self.stop()
        self.start()

    def _pg_ctl(self, *arguments: str) -> None:
        command = [self._program, "-D", f"{self.host}/data", *arguments]
        result = subprocess.run(command, capture_output=True, text=True, **self._options)
        if result.returncode != 0:
            log = Path(self.host, "log")
            details = log.read_text() if log.exists() else ""
            raise RuntimeError(f"pg_ctl {arguments[0]} failed: {result.stderr}{details}")


def _find_pg_ctl() -> str:
    # Debian and Ubuntu keep the server's programs off PATH.
    installed = max(Path("/usr/lib/postgresql").glob("*/bin/pg_ctl"), default=None)
    program = shutil.which("pg_ctl") or installed
    if program is None:
        error = RuntimeError("cannot find pg_ctl on PATH or in /usr/lib/postgresql")
        error.add_note("hint: run `apt install postgresql` or `brew install postgresql`")
        raise error
    return str(program)
