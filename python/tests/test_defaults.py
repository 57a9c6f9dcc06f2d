"""What the clients do without options."""

import contextlib
import os
import socket
from collections.abc import Callable

import pytest

import rsc

CLIENTS: dict[str, Callable[[], object]] = {
    "consumer": lambda: rsc.Consumer("orders", "g").run(print),
    "producer": lambda: rsc.Producer("orders").publish("a", 1),
    "group": lambda: rsc.Group("orders", "g").key_status("a"),
}


@pytest.fixture(autouse=True)
def no_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in list(os.environ):
        if name.startswith("RSC_") and not name.startswith("RSC_TEST_"):
            monkeypatch.delenv(name)


@pytest.mark.parametrize("client", CLIENTS)
def test_names_the_variable_if_nothing_answers_at_the_default_address(client: str) -> None:
    with contextlib.suppress(ConnectionError), socket.create_connection(("127.0.0.1", 8080)):
        pytest.skip("a program listens at the default address")
    with pytest.raises(rsc.Error, match=r"set RSC_COORDINATOR.*127\.0\.0\.1:8080"):
        CLIENTS[client]()
