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

from . import _aliases, _changes, _native, _non_finite
from .errors import InvalidMessageError

if TYPE_CHECKING:
    from pydantic import ValidationError

# These limit the description of a validation error, whose size the message determines.
_MAX_PROBLEMS = 5
_MAX_PROBLEM_LENGTH = 200


class MismatchError(Exception):
    """A document does not match a type. The text names the fields, and omits their values."""


def _simplify(value: object) -> object:
    """Converts a value that `json` does not know. The result may contain further ones."""
    value_type: type = type(value)
    if serializer := getattr(value_type, "__pydantic_serializer__", None):
        return _dump(value, serializer)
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


def _dump(value: object, declared: Any) -> object:
    """Returns the JSON form of a pydantic model, dataclass or secret."""
    value_type: type = type(value)
    serializer = _serializer_that_keeps_nan(value_type, declared)
    # Validation expects the aliases, and may reject computed fields.
    stored = serializer.to_python(value, mode="json", by_alias=True, round_trip=True)
    # `encode` notices only the usual mask.
    if _changes.may_have_other_masks(stored):
        _changes.check_secrets(value, stored)
    return _non_finite.apply_settings(value, stored)


@functools.lru_cache(maxsize=1024)
def _serializer_that_keeps_nan(value_type: Any, declared: Any) -> Any:
    """Returns a serializer that does not turn NaN in a field of type `Any` into null.

    `model_rebuild` replaces `declared`, the type's own serializer, so the cache follows it.
    """
    from pydantic_core import SchemaSerializer

    schema = getattr(value_type, "__pydantic_core_schema__", None)
    if schema is None:
        return declared
    settings = _non_finite.config_of(value_type).items()
    config: Any = {name: value for name, value in settings if name.startswith("ser_json_")}
    # With `defer_build`, the schema is a mapping that builds itself when it is read.
    return SchemaSerializer(dict(schema), config | {"ser_json_inf_nan": "constants"})


_encoder = json.JSONEncoder(
    ensure_ascii=False, allow_nan=False, separators=(",", ":"), default=_simplify
)


def encode(field: object, value: object) -> bytes:
    """Returns the document to store in `field`, or raises `TypeError` or `InvalidMessageError`."""
    if document := _native.plain_json(value):
        return document
    try:
        text = _encoder.encode(value)
        # In a long text, the search for one character is many times faster.
        if "*" in text and _changes.MASK in text:
            _changes.check_secrets(value, json.loads(text))
    except _changes.MaskedSecretError as error:
        raise InvalidMessageError(_failure(field, error.describe(value))) from None
    except TypeError as error:
        raise TypeError(_failure(field, error)) from error
    except (ValueError, RecursionError) as error:
        reason = _changes.describe_non_finite(value) or error
        raise InvalidMessageError(_failure(field, reason)) from error
    # This turns a lone surrogate into its JSON escape.
    return text.encode(errors="backslashreplace")


def _failure(field: object, reason: object) -> str:
    return f"failed to encode field {field!r} as JSON: {reason}"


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
        return _validator(model).validate_json(document)
    except pydantic.ValidationError as error:
        description = _describe(error)
    except _aliases.AliasError as error:
        description = str(error)
    # Outside the `except` block, so that pydantic's error, which quotes the input, is not chained.
    raise MismatchError(description)


def _validator(model: Any) -> Any:
    declared = getattr(model, "__pydantic_validator__", None)
    try:
        return _cached_validator(model, declared)
    except TypeError:
        # `Annotated` can make a type unhashable.
        return _aliases.validator_for(model)


@functools.lru_cache(maxsize=256)
def _cached_validator(model: Any, _declared: Any) -> Any:
    """`model_rebuild` replaces the model's own validator, so the cache follows it."""
    return _aliases.validator_for(model)


def _describe(error: ValidationError) -> str:
    problems = []
    for problem in error.errors(include_url=False)[:_MAX_PROBLEMS]:
        path = ".".join(map(str, problem["loc"]))
        text = f"{path}: {problem['msg']}" if path else problem["msg"]
        problems.append(text[:_MAX_PROBLEM_LENGTH])
    if error.error_count() > _MAX_PROBLEMS:
        problems.append(f"and {error.error_count() - _MAX_PROBLEMS} more")
    return "; ".join(problems)
