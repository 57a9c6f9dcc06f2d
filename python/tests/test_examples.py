"""Runs the clients from the documentation."""

import signal
import sys
from collections.abc import Callable

import pytest
from servers import ROOT, RSC, Servers, wait_until
from support import Program, Stream


def snippet(page: str, index: int, stream: Stream) -> str:
    """Returns one of a page's Python examples, changed to use `stream`."""
    source = (ROOT / page).read_text().split("```python\n")[1 + index].split("```")[0]
    assert len(source.splitlines()) <= 10
    source = source.replace("http://127.0.0.1:8080", stream.urls["coordinator"])
    source = source.replace("redis://127.0.0.1:6379", stream.urls["redis"])
    return source.replace('"orders"', repr(stream.name))


@pytest.mark.parametrize("page", ["README.md", "python/README.md", "docs/guides/python.md"])
def test_documented_consumer_handles_each_documented_producer(
    servers: Servers, new_stream: Callable[..., Stream], page: str
) -> None:
    stream = new_stream(group="billing")
    consumer = Program(*servers.spawn(sys.executable, "-u", "-c", snippet(page, 0, stream)))

    Program(*servers.spawn(sys.executable, "-c", snippet("README.md", 1, stream))).finish()
    consumer.wait_for("customer-7 {'amount': 12}")
    urls = ["--coordinator", stream.urls["coordinator"], "--redis-url", stream.urls["redis"]]
    Program(*servers.spawn(RSC, "produce", stream.name, "--count", "1", *urls)).finish()
    wait_until(stream.is_consumed)

    consumer.process.send_signal(signal.SIGTERM)
    consumer.finish()
