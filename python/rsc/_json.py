"""Converts between JSON and an application's types. Only `parse` needs pydantic.

Types that JSON lacks are written in a form that pydantic reads back.
"""

import dataclasses
import enum
import functools
import json
from collections.abc import Mapping
from datetime import date, time, timedelta
from decimal import Decimal
from typing import TYPE_CHECKING, Any
from uuid import UUID

from .errors import InvalidMessageError

if TYPE_CHECKING:
    from pydantic import TypeAdapter, ValidationError

# These limit the description of a validation error, whose size the message determines.
_MAX_PROBLEMS = 5
_MAX_PROBLEM_LENGTH = 200


class MismatchError(Exception):
    """A document does not match a type. The text names the fields, and omits their values."""


def _simplify(value: object) -> object:
    """Converts a value that `json` does not know. The result may contain further ones."""
    if serializer := getattr(type(value), "__pydantic_serializer__", None):
        # Validation expects the aliases, and may reject computed fields.
        return serializer.to_python(value, mode="json", by_alias=True, round_trip=True)
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    match value:
        case enum.Enum():
            return value.value
        case date() | time():
            return value.isoformat()
        case timedelta():
            return value.total_seconds()
        case UUID() | Decimal():
            return str(value)
        case Mapping():
            return dict(value)
        case set() | frozenset():
            return list(value)
    raise TypeError(f"{type(value).__name__} has no JSON form")


_encoder = json.JSONEncoder(
    ensure_ascii=False, allow_nan=False, separators=(",", ":"), default=_simplify
)


def encode(field: object, value: object) -> bytes:
    """Returns the document to store in `field`, or raises `TypeError` or `InvalidMessageError`."""
    try:
        # This turns a lone surrogate into its JSON escape.
        return _encoder.encode(value).encode(errors="backslashreplace")
    except (TypeError, ValueError, RecursionError) as error:
        kind = TypeError if isinstance(error, TypeError) else InvalidMessageError
        raise kind(f"failed to encode field {field!r} as JSON: {error}") from error


_decode_prefix = json.JSONDecoder().raw_decode


def decode(document: bytes) -> Any:
    """Returns what `json.loads` does, in half the time for UTF-8 without surrounding spaces."""
    try:
        text = document.decode()
        value, end = _decode_prefix(text)
        if end == len(text):
            return value
    except ValueError:
        pass
    return json.loads(document)


def parse(document: bytes, model: Any) -> Any:
    """Returns an instance of `model`, or raises `MismatchError`."""
    try:
        import pydantic
    except ImportError as error:
        error.add_note("hint: Message.parse needs `pip install pydantic`; Message.data does not")
        raise
    try:
        adapter = _adapter(model)
    except TypeError:
        # `Annotated` can make a type unhashable.
        adapter = pydantic.TypeAdapter(model)
    try:
        return adapter.validate_json(document)
    except pydantic.ValidationError as error:
        description = _describe(error)
    # Outside the `except` block, so that pydantic's error, which quotes the input, is not chained.
    raise MismatchError(description)


@functools.lru_cache(maxsize=256)
def _adapter(model: Any) -> "TypeAdapter[Any]":
    from pydantic import TypeAdapter

    return TypeAdapter(model)


def _describe(error: "ValidationError") -> str:
    problems = []
    for problem in error.errors(include_url=False)[:_MAX_PROBLEMS]:
        path = ".".join(map(str, problem["loc"]))
        text = f"{path}: {problem['msg']}" if path else problem["msg"]
        problems.append(text[:_MAX_PROBLEM_LENGTH])
    if error.error_count() > _MAX_PROBLEMS:
        problems.append(f"and {error.error_count() - _MAX_PROBLEMS} more")
    return "; ".join(problems)
