"""Finds the values that pydantic ignores, because it stores a field under a name it does not read.

The field then gets its default without an error. The usual cause is a `serialization_alias`.
"""

import json
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class _Field:
    name: str
    # The keys under which a publish can store the field, and those that validation reads.
    stored_keys: list[str]
    read_keys: list[str]


class AliasCheck:
    """Knows the fields of the models and dataclasses in one of pydantic's core schemas."""

    def __init__(self, schema: object) -> None:
        self._fields = {node["cls"]: list(_fields_of(node)) for node in _class_schemas(schema)}
        self._is_needed = any(
            key not in field.read_keys
            for fields in self._fields.values()
            for field in fields
            for key in field.stored_keys
        )

    def first_ignored(self, parsed: object, document: bytes) -> str | None:
        """Returns the path of a value in `document` that has not arrived in `parsed`."""
        if not self._is_needed:
            return None
        paths = self._ignored(parsed, json.loads(document), ())
        return next((".".join(map(str, path)) for path in paths), None)

    def _ignored(
        self, parsed: Any, stored: Any, path: tuple[object, ...]
    ) -> Iterator[tuple[object, ...]]:
        if getattr(parsed, "__pydantic_root_model__", False):
            yield from self._ignored(parsed.root, stored, path)
        elif type(parsed) in self._fields and isinstance(stored, dict):
            fields = self._fields[type(parsed)]
            for field in fields:
                key = next((key for key in field.stored_keys if key in stored), None)
                if key is None:
                    continue
                value = getattr(parsed, field.name, None)
                if _was_read(field, parsed, stored):
                    yield from self._ignored(value, stored[key], (*path, key))
                    continue
                is_read_by_another = any(key in other.read_keys for other in fields)
                if not is_read_by_another and not _is_stored_as(value, stored[key]):
                    yield (*path, key)
        elif isinstance(parsed, dict | frozendict) and isinstance(stored, dict):
            # Validation converts keys, such as "7" to 7, and keeps their order.
            for key, stored_key in zip(parsed, stored, strict=False):
                own_key = key if key in stored else stored_key
                yield from self._ignored(parsed[key], stored[own_key], (*path, own_key))
        elif isinstance(parsed, Collection) and isinstance(stored, list):
            for index, (item, stored_item) in enumerate(zip(parsed, stored, strict=False)):
                yield from self._ignored(item, stored_item, (*path, index))


def _class_schemas(schema: object) -> Iterator[dict[str, Any]]:
    if isinstance(schema, dict):
        if isinstance(schema.get("cls"), type) and schema.get("type") in ("model", "dataclass"):
            yield schema
        yield from _class_schemas(list(schema.values()))
    elif isinstance(schema, list | tuple):
        for item in schema:
            yield from _class_schemas(item)


def _fields_of(class_schema: dict[str, Any]) -> Iterator[_Field]:
    config = class_schema.get("config", {})
    reads_names = config.get("populate_by_name") or config.get("validate_by_name")
    inner = class_schema
    # Validators can wrap the fields.
    while "schema" in inner:
        inner = inner["schema"]
    is_dataclass = class_schema["type"] == "dataclass"
    fields = inner.get("fields", {})
    if isinstance(fields, list):
        fields = {field["name"]: field for field in fields}
    for name, field in fields.items():
        stored_keys = [field.get("serialization_alias", name)]
        if is_dataclass:
            # Outside a model, a plain dataclass is stored without its aliases.
            stored_keys.append(name)
        aliases = field.get("validation_alias") if config.get("validate_by_alias", True) else None
        read_keys = _first_keys(aliases or name)
        yield _Field(name, stored_keys, [*read_keys, name] if reads_names else read_keys)


def _first_keys(aliases: str | list[Any]) -> list[str]:
    """`aliases` is a key, the path of an `AliasPath`, or the paths of `AliasChoices`."""
    if isinstance(aliases, str):
        return [aliases]
    return [path[0] for path in aliases] if isinstance(aliases[0], list) else [aliases[0]]


def _was_read(field: _Field, parsed: object, stored: dict[str, object]) -> bool:
    if any(key in stored for key in field.read_keys):
        return True
    # A validator that assigns the field afterwards also adds it to `model_fields_set`.
    return _can_rename_keys(type(parsed)) and field.name in getattr(parsed, "model_fields_set", ())


def _can_rename_keys(model: Any) -> bool:
    """Returns whether code of the model sees the data before its fields are validated."""
    if (decorators := getattr(model, "__pydantic_decorators__", None)) is None:
        return False
    validators = [*decorators.model_validators.values(), *decorators.root_validators.values()]
    has_own_init = getattr(model, "__pydantic_custom_init__", False)
    return has_own_init or any(validator.info.mode != "after" for validator in validators)


def _is_stored_as(default: object, stored: object) -> bool:
    """A field that always has its default, such as a version, loses nothing."""
    from pydantic_core import to_jsonable_python

    return bool(to_jsonable_python(default, by_alias=True, serialize_unknown=True) == stored)
