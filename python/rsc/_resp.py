"""Sends single commands to a test's Redis, so that `rsc.testing` needs no Redis library.

The coordinator's API is no substitute: it caches offsets, so a test could miss its last message.
"""

import socket
from typing import IO, Any
from urllib.parse import urlsplit

from .errors import Error

_TIMEOUT = 30


def call(url: str, *arguments: str) -> Any:
    """Returns the reply as `bytes`, `int`, `None` or a list."""
    request = b"*%d\r\n" % len(arguments)
    for argument in map(str.encode, arguments):
        request += b"$%d\r\n%b\r\n" % (len(argument), argument)
    address = urlsplit(url)
    with socket.create_connection((address.hostname, address.port or 6379), _TIMEOUT) as connection:
        connection.sendall(request)
        with connection.makefile("rb") as replies:
            return _read(replies)


def _read(replies: IO[bytes]) -> Any:
    kind = replies.read(1)
    line = replies.readline().rstrip()
    match kind:
        case b"$" | b"*" if int(line) < 0:
            return None
        case b"$":
            return replies.read(int(line) + 2)[:-2]
        case b"*":
            return [_read(replies) for _ in range(int(line))]
        case b":":
            return int(line)
        case b"+":
            return line
    raise Error(f"a Redis command failed: {line.decode() or 'the connection was closed'}")
