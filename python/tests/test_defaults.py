"""What the clients do without options."""

import contextlib
import os
import socket
from collections.abc import Callable
from typing import Any

import pytest

import rsc

CLIENTS: dict[str, Callable[..., object]] = {
    "consumer": lambda **options: rsc.Consumer("orders", "g", **options).run(print),
    "producer": lambda **options: rsc.Producer("orders", **options).publish("a", 1),
    "group": lambda **options: rsc.Group("orders", "g", **options).key_status("a"),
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


@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.parametrize(
    ("options", "variable"),
    [
        ({"credentials": rsc.Credentials.token("secret")}, None),
        ({"redis": "redis://production"}, None),
        ({}, "RSC_PASSWORD"),
        ({}, "RSC_REDIS_PASSWORD_FILE"),
        ({}, "RSC_REDIS_URL"),
    ],
)
def test_any_setting_rules_out_the_default_addresses(
    client: str, options: dict[str, Any], variable: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    if variable:
        monkeypatch.setenv(variable, "value")
    with pytest.raises(rsc.ConfigError, match="pass coordinator, or set RSC_COORDINATOR"):
        CLIENTS[client](**options)
