from collections.abc import Callable, Iterator
from typing import Any

import pytest
from postgres import postgres as postgres
from servers import REDIS_SERVER, RSC, Servers
from support import Stream

from rsc.testing import Deployment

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
def deployment() -> Iterator[Deployment]:
    with Deployment(CONFIG, rsc=RSC, redis_server=REDIS_SERVER) as deployment:
        yield deployment


@pytest.fixture
def urls(deployment: Deployment) -> tuple[str, str]:
    return deployment.coordinator_url, deployment.redis_url


@pytest.fixture
def new_stream(deployment: Deployment) -> Iterator[Callable[..., Stream]]:
    streams: list[Stream] = []

    def create(**options: Any) -> Stream:
        streams.append(Stream(deployment, **options))
        return streams[-1]

    yield create
    for stream in streams:
        stream.redis.close()


@pytest.fixture
def stream(new_stream: Callable[..., Stream]) -> Stream:
    return new_stream()


@pytest.fixture
def servers() -> Iterator[Servers]:
    with Servers() as servers:
        yield servers


@pytest.fixture(params=["consumer", "async_consumer"])
def kind(request: pytest.FixtureRequest) -> str:
    """The name of the `Stream` method that creates either kind of consumer."""
    return str(request.param)
