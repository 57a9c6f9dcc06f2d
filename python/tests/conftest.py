from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from servers import Servers, deployment
from support import Stream

CONFIG = """
[coordination]
heartbeat-interval = "200ms"
member-lease-ttl = "2s"
tick-interval = "50ms"
mutex-ttl = "900ms"
mutex-acquire-timeout = "900ms"

[redis]
command-timeout = "600ms"

[producer]
routing-cache-ttl = "2s"
publish-margin = "1s"
"""


@pytest.fixture(scope="session")
def urls(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, str]]:
    with deployment(tmp_path_factory.mktemp("deployment"), CONFIG) as urls:
        yield urls


@pytest.fixture
def new_stream(urls: tuple[str, str]) -> Iterator[Callable[..., Stream]]:
    streams: list[Stream] = []

    def create(**options: Any) -> Stream:
        streams.append(Stream(*urls, **options))
        return streams[-1]

    yield create
    for stream in streams:
        stream.redis.close()


@pytest.fixture
def stream(new_stream: Callable[..., Stream]) -> Stream:
    return new_stream()


@pytest.fixture
def servers(tmp_path: Path) -> Iterator[Servers]:
    with Servers(tmp_path) as servers:
        yield servers


@pytest.fixture(params=["consumer", "async_consumer"])
def kind(request: pytest.FixtureRequest) -> str:
    """The name of the `Stream` method that creates either kind of consumer."""
    return str(request.param)
