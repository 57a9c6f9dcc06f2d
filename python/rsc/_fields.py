"""Converts the keys and fields that an application passes to bytes."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, TypeAlias

from . import _checks as check

Data: TypeAlias = str | bytes | bytearray | memoryview
Fields: TypeAlias = Mapping[Any, Data] | Sequence[tuple[Data, Data]] | Iterator[tuple[Data, Data]]
"""A message's field names and values. Strings are stored as UTF-8."""


def _encode(name: str, value: object) -> bytes:
    if isinstance(value, str):
        # The inverse of how `Message.fields` decodes names.
        return value.encode("utf-8", "surrogateescape")
    if not isinstance(value, bytes | bytearray | memoryview):
        raise check.wrong_type(name, "str or bytes", value)
    return bytes(value)


def _pair(name: str, value: object) -> tuple[object, object]:
    if not isinstance(value, tuple | list) or len(value) != 2:
        raise check.wrong_type(name, "a pair", value)
    return value[0], value[1]


def encode_message(message: object) -> tuple[bytes, list[tuple[bytes, bytes]]]:
    key, fields = _pair("each message", message)
    pairs: Iterable[tuple[object, object]]
    if isinstance(fields, Mapping):
        pairs = fields.items()
    elif isinstance(fields, Iterable) and not isinstance(fields, str | bytes):
        pairs = (_pair("each field", field) for field in fields)
    else:
        raise check.wrong_type("fields", "a mapping or pairs", fields)
    encoded = [(_encode("a field name", n), _encode(f"field {n!r}", value)) for n, value in pairs]
    return _encode("key", key), encoded
