"""Converts the keys and fields that an application passes to bytes."""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, TypeAlias

from . import _checks as check
from .errors import InvalidMessageError

Data: TypeAlias = str | bytes | bytearray | memoryview
Value: TypeAlias = Data | Mapping[Any, Any] | list[Any] | tuple[Any, ...] | float
Fields: TypeAlias = (
    Mapping[Any, Value] | Sequence[tuple[Data, Value]] | Iterator[tuple[Data, Value]]
)
"""A message's field names and values.

Strings are stored as UTF-8. Mappings, lists, tuples, numbers and booleans are stored as JSON.
"""

# See "Message envelope" in the protocol. A test compares these with the Rust client's names.
RESERVED_NAMES = frozenset(
    [
        b"rsc-key",
        b"rsc-traceparent",
        b"rsc-tracestate",
        b"rsc-only-group",
        b"rsc-original",
        b"rsc-epoch",
    ]
)


def _mapping_as_dict(value: object) -> dict[Any, Any]:
    if not isinstance(value, Mapping):
        raise TypeError(f"{type(value).__name__} has no JSON form")
    return dict(value)


_to_json = json.JSONEncoder(
    ensure_ascii=False, allow_nan=False, separators=(",", ":"), default=_mapping_as_dict
).encode


def encode_message(message: object) -> tuple[bytes, list[tuple[bytes, bytes]]]:
    key, fields = _pair("each message", message)
    return encode("key", key), encode_fields(fields)


def encode_fields(fields: object) -> list[tuple[bytes, bytes]]:
    pairs: Iterable[tuple[object, object]]
    if isinstance(fields, Mapping):
        pairs = fields.items()
    elif isinstance(fields, Iterable) and not isinstance(fields, str | bytes):
        pairs = (_pair("each field", field) for field in fields)
    else:
        raise check.wrong_type("fields", "a mapping or pairs", fields)
    return [(encode("a field name", name), _encode_value(name, value)) for name, value in pairs]


def encode(name: str, value: object) -> bytes:
    if isinstance(value, str):
        try:
            # The inverse of how `Message.fields` decodes names.
            return value.encode("utf-8", "surrogateescape")
        except UnicodeEncodeError as error:
            raise InvalidMessageError(f"{name} is not valid Unicode") from error
    if not isinstance(value, bytes | bytearray | memoryview):
        raise check.wrong_type(name, "str or bytes", value)
    return bytes(value)


def _encode_value(name: object, value: object) -> bytes:
    if isinstance(value, Data):
        return encode("a field value", value)
    # `None` is more often a missing value than an intended `null`.
    if not isinstance(value, Mapping | list | tuple | int | float):
        expected = "str, bytes, a mapping, a list, a number or bool"
        raise check.wrong_type(f"field {name!r}", expected, value)
    try:
        # This turns a lone surrogate into its JSON escape.
        return _to_json(value).encode(errors="backslashreplace")
    except (TypeError, ValueError, RecursionError) as error:
        kind = TypeError if isinstance(error, TypeError) else InvalidMessageError
        raise kind(f"failed to encode field {name!r} as JSON: {error}") from error


def _pair(name: str, value: object) -> tuple[object, object]:
    if not isinstance(value, tuple | list) or len(value) != 2:
        raise check.wrong_type(name, "a pair", value)
    return value[0], value[1]
