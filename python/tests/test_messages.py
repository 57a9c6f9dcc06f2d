"""Messages that an application constructs for its unit tests."""

import contextlib
import re
from types import MappingProxyType
from typing import Any

import pytest
from servers import ROOT

import rsc


def test_has_a_default_for_every_property() -> None:
    message = rsc.Message("a", {"text": "é", b"\xff": b"\xfe"})
    assert message.fields == {"text": "é".encode(), "\udcff": b"\xfe"}
    assert (message.key, message.stream_key, message.delivery_count) == (b"a", "test:0", 1)
    assert message.is_current and message.fencing_token and message.lease_remaining
    assert message.id != rsc.Message(None, message.fields).id
    with pytest.raises(rsc.DecodeError, match=message.id):
        message.json("text")


def test_sets_every_property() -> None:
    values: dict[str, Any] = {
        "id": "5-1",
        "shard": 3,
        "stream_key": "orders:3",
        "member_id": "m",
        "delivery_count": 2,
        "last_error": "no",
        "traceparent": "parent",
        "tracestate": "state",
        "fencing_token": None,
        "is_current": False,
        "lease_remaining": 0.5,
    }
    message = rsc.Message("a", {"n": 0}, **values)
    assert {name: getattr(message, name) for name in values} == values
    for name in values:
        wrong: dict[str, Any] = {name: b""}
        with pytest.raises(TypeError, match=f"^{name} must be"):
            rsc.Message("a", {"n": 0}, **wrong)


def test_stores_structured_values_as_json() -> None:
    values: dict[str, Any] = {"dict": {"é\ud800": [None]}, "int": 0, "float": 1.5, "bool": False}
    message = rsc.Message("a", values)
    assert {name: message.json(name) for name in values} == values
    assert message.text("bool") == "false"
    with pytest.raises(TypeError, match="field 'tags' as JSON"):
        rsc.Message("a", {"tags": [set()]})
    nested: Any = MappingProxyType({"inner": MappingProxyType({})})
    assert rsc.Message("a", {"outer": nested}).text("outer") == '{"inner":{}}'
    with pytest.raises(rsc.InvalidMessageError, match="not valid Unicode"):
        rsc.Message("a", {"text": "\ud800"})


def test_delivery_records_how_it_was_settled() -> None:
    deliveries = [rsc.Delivery("a", {"n": n}) for n in range(4)]
    with deliveries[0]:
        pass
    with contextlib.suppress(KeyError), deliveries[1]:
        raise KeyError
    deliveries[2].release()
    assert [delivery.outcome for delivery in deliveries] == ["ack", "fail", "release", None]
    with pytest.raises(RuntimeError, match="already settled"):
        deliveries[0].ack()
    lost = rsc.Delivery("a", {"n": 0}, is_current=False)
    with pytest.raises(rsc.ShardLostError):
        lost.ack()
    assert lost.outcome == "rejected"


def test_rejects_the_field_names_that_the_protocol_reserves() -> None:
    envelope = (ROOT / "crates/protocol/src/envelope.rs").read_text()
    names = re.findall(r'^pub const \w+: &str = "(.+)";', envelope, re.MULTILINE)
    assert names
    for name in names:
        with pytest.raises(rsc.InvalidMessageError, match=name):
            rsc.Message("a", {name: "x"})
    assert rsc.Message("a", {"rsc-other": "x"}).fields
    assert rsc.Message("a", {}).fields == {}
