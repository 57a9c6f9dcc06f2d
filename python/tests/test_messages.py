"""The content of messages, and the messages that an application constructs for its tests."""

import base64
import contextlib
import enum
import math
import re
import subprocess
import sys
import traceback
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from types import MappingProxyType
from typing import Annotated, Any, NotRequired, Self, TypedDict
from uuid import UUID

import pydantic
import pytest
from pydantic import AliasChoices, AliasGenerator, AliasPath, Field, SecretStr
from servers import ROOT

import rsc


class Status(enum.Enum):
    PAID = "paid"


class Item(pydantic.BaseModel):
    unit_price: Decimal = pydantic.Field(alias="unitPrice")


@dataclass
class Order:
    id: UUID
    items: list[Item]
    status: Status
    placed_at: datetime
    due_on: date
    valid_for: timedelta
    tags: set[str]
    serial: int
    note: str | None


ORDER = Order(
    id=UUID(int=0xAB),
    items=[Item(unitPrice=Decimal("0.10"))],
    status=Status.PAID,
    placed_at=datetime(2026, 1, 2, 3, 4, 5, 6, UTC),
    due_on=date(2026, 2, 1),
    valid_for=timedelta(minutes=1),
    tags={"é"},
    serial=2**70 + 1,
    note=None,
)


def test_stores_data_as_json_that_parse_reads_back() -> None:
    message = rsc.Message("a", ORDER)
    assert message.parse(Order) == ORDER
    assert message.data == {
        "id": "00000000-0000-0000-0000-0000000000ab",
        "items": [{"unitPrice": "0.10"}],
        "status": "paid",
        "placed_at": "2026-01-02T03:04:05.000006+00:00",
        "due_on": "2026-02-01",
        "valid_for": 60,
        "tags": ["é"],
        "serial": 2**70 + 1,
        "note": None,
    }
    assert rsc.Message("a", ORDER.items[0]).parse(Item) == ORDER.items[0]
    assert rsc.Message("a", None).parse(Annotated[Item | None, []]) is None
    assert rsc.Message("a", "12", fields={"raw": "12"}).fields == {"data": b'"12"', "raw": b"12"}


def test_reads_every_document_that_json_loads_accepts() -> None:
    for encoding in "utf-8", "utf-8-sig", "utf-16-le", "utf-32":
        for text, value in ('{"a":"é"}', {"a": "é"}), (" 12 ", 12), ("1", 1):
            assert rsc.Message("a", fields={"data": text.encode(encoding)}).data == value
    for invalid in b"", b"1 2", b'{"a":1}x', b'"\xff"':
        with pytest.raises(rsc.DecodeError):
            _ = rsc.Message("a", fields={"data": invalid}).data


def test_rejects_data_that_json_cannot_express() -> None:
    for data in b"bytes", [object()], Item, Order:
        with pytest.raises(TypeError, match="JSON"):
            rsc.Message("a", data)
    cycle: list[object] = []
    cycle.append(cycle)
    for value in math.nan, cycle:
        with pytest.raises(rsc.InvalidMessageError):
            rsc.Message("a", value)
    with pytest.raises(rsc.InvalidMessageError, match="not both"):
        rsc.Message("a", 1, fields={"data": "2"})


def holding(annotation: Any, value: object, field: Any = ..., **config: Any) -> Any:
    """Returns an instance of a new model, whose field `held` has this value."""
    settings: Any = config
    model = pydantic.create_model("Holder", __config__=settings, held=(annotation, field))
    return model.model_construct(held=value)


class Birthday(pydantic.Secret[date]):
    def _display(self) -> str:
        return "****/**/**"


@dataclass
class Login:
    password: SecretStr


SECRET = SecretStr("hunter2")
MASK = str(SECRET)
Revealed = Annotated[
    SecretStr, pydantic.PlainSerializer(SecretStr.get_secret_value, when_used="json")
]
BEARER = pydantic.PlainSerializer(lambda token: f"Bearer {token}")


@pytest.mark.parametrize(
    ("data", "path"),
    [
        (holding(SecretStr, SECRET), "held"),
        (holding(SecretStr, SECRET, defer_build=True), "held"),
        (holding(pydantic.SecretBytes, pydantic.SecretBytes(b"hunter2")), "held"),
        ([holding(Birthday, Birthday(date(2000, 1, 2)))], "0.held"),
        (holding(dict[str, list[int | SecretStr]], {"a": [1, SECRET]}), "held.a.1"),
        (holding(tuple[str, Revealed, SecretStr], (MASK, SECRET, SECRET)), "held.2"),
        (holding(set[SecretStr], {SECRET}), "held.0"),
        (holding(Annotated[SecretStr, BEARER], SECRET), "held"),
        (holding(Annotated[Birthday, BEARER], Birthday(date(2000, 1, 2))), "held"),
        (holding(Any, {"a": Login(SECRET)}), "held.a.password"),
        ({"logins": [Login(SECRET)]}, "logins.0.password"),
        ({"a": [1.5, math.nan]}, "a.1"),
        (holding(float, math.inf), "held"),
        (holding(dict[str, Any], {"a": math.nan}), "held.a"),
    ],
)
def test_names_the_part_of_the_data_that_would_change(data: object, path: str) -> None:
    with pytest.raises(rsc.InvalidMessageError, match=f"JSON: {path} is ") as raised:
        rsc.Message("a", data)
    assert "hunter2" not in "".join(traceback.format_exception(raised.value))


def test_refuses_a_secret_whose_mask_is_empty() -> None:
    # In this process, the subclass `Birthday` has all data searched for secrets.
    program = """
import pydantic, rsc
class Card(pydantic.BaseModel):
    pin: pydantic.Secret[int]
rsc.Message("a", Card(pin=0))
"""
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert "JSON: pin is a secret" in result.stderr


def test_stores_asterisks_beside_secrets_that_are_excluded_revealed_or_empty() -> None:
    excluded = holding(SecretStr, SECRET, Field(exclude=True))
    data = [MASK, excluded, holding(Revealed, SECRET), holding(SecretStr, SecretStr(""))]
    assert rsc.Message("a", data).data == [MASK, {}, {"held": "hunter2"}, {"held": ""}]
    assert rsc.Message("a", [f"a {MASK} b", excluded]).data == [f"a {MASK} b", {}]


def test_stores_the_mask_that_a_serializer_has_chosen() -> None:
    last_digits = pydantic.PlainSerializer(lambda card: "*" * 12 + card.get_secret_value()[-4:])
    card = holding(Annotated[SecretStr, last_digits], SecretStr("4242424242421234"))
    assert rsc.Message("a", card).data == {"held": "************1234"}


def test_follows_a_rebuilt_model() -> None:
    class Empty(pydantic.BaseModel):
        pass

    class Filled(Empty):
        value: Any

    class Event(pydantic.BaseModel):
        held: Empty

    before = rsc.Message("a", Event(held=Empty()))
    assert before.data == {"held": {}} and before.parse(Event).held == Empty()
    Event.model_fields["held"].annotation = Filled
    Event.model_rebuild(force=True)
    after = rsc.Message("a", Event(held=Filled(value=1)))
    assert after.data == {"held": {"value": 1}} and after.parse(Event).held == Filled(value=1)
    for value in SECRET, math.nan:
        with pytest.raises(rsc.InvalidMessageError, match=r"held\.value is "):
            rsc.Message("a", Event(held=Filled(value=value)))


@pytest.mark.parametrize("annotation", [float, Any])
@pytest.mark.parametrize(("setting", "stored"), [("null", None), ("strings", "NaN")])
def test_a_models_setting_decides_only_its_own_nan(
    annotation: Any, setting: str, stored: object
) -> None:
    inner = holding(annotation, math.nan, ser_json_inf_nan=setting)
    inner_type: Any = type(inner)
    assert rsc.Message("a", inner).data == {"held": stored}
    outer = holding(dict[str, list[inner_type]], {"a": [inner]}, Field(serialization_alias="as"))
    assert rsc.Message("a", outer).data == {"as": {"a": [{"held": stored}]}}
    with pytest.raises(rsc.InvalidMessageError, match="finite"):
        rsc.Message("a", holding(tuple[inner_type, annotation], (inner, math.nan)))


class Price(pydantic.BaseModel):
    cents: int = Field(0, serialization_alias="inCents")


@dataclass
class Fee:
    cents: Annotated[int, Field(alias="inCents")] = 0


class RoundedPrice(Price):
    @pydantic.model_validator(mode="after")
    def round_cents(self) -> Self:
        self.cents = round(self.cents, -1)
        return self


class Cancelled(pydantic.BaseModel):
    reason: str = ""


class Charge(pydantic.BaseModel, strict=True, extra="forbid"):
    cents: int = Field(serialization_alias="inCents")
    day: date = date(2030, 1, 2)


class Bundle(Price):
    parts: list[Bundle] = []


class Discount(TypedDict):
    cents: NotRequired[Annotated[int, Field(serialization_alias="inCents")]]


class Names(pydantic.BaseModel):
    names: list[str]
    first: str = Field("", validation_alias=AliasPath("names", 0), serialization_alias="given")


class Successor(pydantic.BaseModel):
    old: int
    new: int = Field(validation_alias=AliasChoices("new", "old"))


class Quote(pydantic.BaseModel):
    @pydantic.computed_field
    def total(self) -> Price:
        return Price(cents=500)


PRICE = Price(cents=500)


@pytest.mark.parametrize(
    "data",
    [
        PRICE,
        RoundedPrice(cents=500),
        Bundle(cents=1, parts=[Bundle(cents=2)]),
        Successor(old=1, new=2),
        Fee(500),
        holding(Fee, Fee(500)),
        holding(Discount, {"cents": 500}),
        holding(dict[int, Sequence[Price | None]], {7: [None, PRICE]}),
        holding(pydantic.Json[Price], PRICE),
        holding(list[pydantic.OnErrorOmit[Charge]], [Charge(cents=500)]),
        holding(Annotated[Quote, pydantic.BeforeValidator(lambda data: data)], Quote()),
        holding(Cancelled | Price, PRICE),
        holding(list[Charge] | list[Cancelled], [Charge(cents=500)]),
        holding(Charge | Cancelled, Cancelled(reason="inCents")),
        pydantic.RootModel[list[Price]]([PRICE]),
        holding(int, 500, 0, alias_generator=str.upper),
        holding(int, 500, 0, alias_generator=AliasGenerator(serialization_alias=str.upper)),
        holding(int, 500, Field(0, validation_alias="other")),
        holding(int, 500, Field(0, validation_alias=AliasPath("other", 0))),
        holding(int, 500, Field(0, serialization_alias="other"), extra="allow"),
        holding(int, 500, Field(0, serialization_alias="other"), defer_build=True),
        holding(int, 500, Field(0, alias="other"), validate_by_alias=False),
    ],
)
def test_parse_reads_a_field_under_its_stored_key(data: object) -> None:
    assert rsc.Message("a", data).parse(type(data)) == data


def test_parse_reads_a_stored_key_within_a_lazy_iterable() -> None:
    assert list(rsc.Message("a", [PRICE]).parse(Iterable[Price])) == [PRICE]


def test_parse_prefers_the_declared_key_and_leaves_the_class_unchanged() -> None:
    assert rsc.Message("a", {"inCents": 1, "cents": 500}).parse(Price) == PRICE
    assert pydantic.TypeAdapter(list[Price]).validate_python([{"inCents": 1}])[0].cents == 0


class Swapped(pydantic.BaseModel):
    debit: int = Field(0, serialization_alias="credit")
    credit: int = Field(0, serialization_alias="debit")


class Refund(pydantic.BaseModel):
    cents: int = Field(0, alias="inCents")


class Checked(Price):
    @pydantic.model_validator(mode="before")
    @classmethod
    def fill_in(cls, data: dict[str, int]) -> dict[str, int]:
        return {"cents": 0} | data


class Constructed(pydantic.BaseModel):
    prices: tuple[Price, Price]

    def __init__(self, **data: Any) -> None:
        super().__init__(**data)


FROM_BASE64 = pydantic.BeforeValidator(base64.b64decode)


@pytest.mark.parametrize(
    ("model", "reason"),
    [
        (Swapped, "Swapped.credit is stored as 'debit', where Swapped.debit reads other data"),
        (Names, "Names.names is stored as 'names', where Names.first reads other data"),
        (
            type(holding(list[Any], [], Field(validation_alias=AliasPath("held", 0)))),
            "Holder.held is stored as 'held', where Holder.held reads other data",
        ),
        (Price | Refund, "Price.cents is stored as 'inCents', but does not read that key"),
        (Checked, "Checked.cents is stored as 'inCents', but"),
        (Constructed, "Price.cents is stored as 'inCents', but"),
        (Annotated[pydantic.Json[Price], FROM_BASE64], "Price.cents is stored as 'inCents', but"),
        (Annotated[Price, pydantic.PlainValidator(Price.model_validate)], "Price.cents is stored"),
    ],
)
def test_parse_refuses_a_type_that_could_lose_a_stored_value(model: object, reason: str) -> None:
    with pytest.raises(rsc.DecodeError, match=reason):
        rsc.Message("a", {}).parse(model)


def test_parse_accepts_custom_code_if_the_field_reads_its_stored_key() -> None:
    class Cured(Constructed):
        prices: tuple[Any, Any] = Field(
            validation_alias=AliasChoices("prices", "pair"), serialization_alias="pair"
        )

    data = Cured(prices=(1, 2))
    assert rsc.Message("a", data).parse(Cured) == data


def test_key_is_text() -> None:
    assert rsc.Message(-7).key == "-7"
    assert rsc.Message(ORDER.id).key == str(ORDER.id)
    assert rsc.Message("é".encode()).key == "é"
    assert rsc.Message(b"\xfe").key != rsc.Message(b"\xff").key


def test_validation_error_names_the_field_and_omits_its_value() -> None:
    message = rsc.Message("a", [{"unitPrice": "secret"}] * 1000)
    with pytest.raises(rsc.DecodeError, match=f"{message.id} in test:0: 0.unitPrice: ") as raised:
        message.parse(list[Item])
    assert str(raised.value).endswith("and 995 more")
    assert "secret" not in "".join(traceback.format_exception(raised.value))
    with pytest.raises(rsc.DecodeError, match="Invalid JSON"):
        rsc.Message("a", fields={"data": b"\xff"}).parse(Item)
    with pytest.raises(rsc.DecodeError, match="has no field 'data'"):
        rsc.Message("a", fields={"n": 0}).parse(Item)


def test_has_a_default_for_every_property() -> None:
    message = rsc.Message("a", fields={"text": "é", b"\xff": b"\xfe"})
    assert message.fields == {"text": "é".encode(), "\udcff": b"\xfe"}
    assert (message.key, message.stream_key, message.delivery_count) == ("a", "test:0", 1)
    assert message.is_current and message.fencing_token and message.lease_remaining
    assert message.id != rsc.Message(None, fields=message.fields).id
    with pytest.raises(rsc.DecodeError, match=message.id):
        message.json("text")


def test_sets_every_property() -> None:
    values: dict[str, Any] = {
        "entry_id": "5-1",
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
    assert message.id == "5-1@3"
    with pytest.raises(rsc.ConfigError, match=r"^entry_id must be"):
        rsc.Message("a", entry_id=message.id)
    for name in values:
        wrong: dict[str, Any] = {name: b""}
        with pytest.raises(TypeError, match=f"^{name} must be"):
            rsc.Message("a", {"n": 0}, **wrong)


def test_stores_structured_values_as_json() -> None:
    values: dict[str, Any] = {"dict": {"é\ud800": [None]}, "int": 0, "float": 1.5, "bool": False}
    message = rsc.Message("a", fields=values)
    assert {name: message.json(name) for name in values} == values
    assert message.text("bool") == "false"
    with pytest.raises(TypeError, match="field 'tags' as JSON"):
        rsc.Message("a", fields={"tags": [object()]})
    nested: Any = MappingProxyType({"inner": MappingProxyType({})})
    assert rsc.Message("a", fields={"outer": nested}).text("outer") == '{"inner":{}}'
    with pytest.raises(rsc.InvalidMessageError, match="not valid Unicode"):
        rsc.Message("a", fields={"text": "\ud800"})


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
    names = re.findall(r'^pub const \w+: &str = "(rsc-.+)";', envelope, re.MULTILINE)
    assert names
    for name in names:
        with pytest.raises(rsc.InvalidMessageError, match=name):
            rsc.Message("a", fields={name: "x"})
    assert rsc.Message("a", fields={"rsc-other": "x"}).fields
    assert rsc.Message("a").fields == {}
