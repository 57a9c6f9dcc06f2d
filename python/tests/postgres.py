"""The `postgres` fixture. It shares its server class with the Python example."""

from collections.abc import Iterator

import pytest
from local_postgres import Postgres

__all__ = ["Postgres", "postgres"]


@pytest.fixture
def postgres() -> Iterator[Postgres]:
    """A private PostgreSQL server, with `dsn`, `host`, `stop`, `start` and `restart`."""
    with Postgres() as server:
        yield server
