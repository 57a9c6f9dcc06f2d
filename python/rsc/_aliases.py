"""Finds the values that pydantic ignores, because it stores a field under a name it does not read.

The field then gets its default without an error, or a union chooses another class. The usual cause
is a `serialization_alias`.
"""

import contextlib
import json
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Any

type _Path = tuple[object, ...]


@dataclass(frozen=True, slots=True)
class _Field:
    name: str
    # The keys under which a publish can store the field, and those that validation reads.
    stored_keys: list[str]
    read_keys: list[str]
    is_required: bool


class AliasCheck:
    """Knows the fields of the classes in one of pydantic's core schemas."""

    def __init__(self, schema: object) -> None:
        nodes = list(_nodes(schema))
        classes = [node for node in nodes if node["type"] in ("model", "dataclass", "typed-dict")]
        self._fields = {node["cls"]: list(_fields_of(node)) for node in classes}
        self._is_needed = any(
            key not in field.read_keys
            for fields in self._fields.values()
            for field in fields
            for key in field.stored_keys
        )
        # The classes that a parsed value does not show: a `TypedDict` becomes a `dict`, and a union
        # passes over a class that misses a field.
        has_union = any(node["type"] == "union" for node in nodes)
        hidden = (node for node in classes if has_union or node["type"] == "typed-dict")
        self._hidden = [self._fields[node["cls"]] for node in hidden]

    def first_ignored(self, parsed: object, document: bytes) -> str | None:
        """Returns the path of a value in `document` that has not arrived in `parsed`."""
        if not self._is_needed:
            return None
        paths = self._ignored(parsed, json.loads(document), ())
        return next((".".join(map(str, path)) for path in paths), None)

    def _ignored(self, parsed: Any, stored: Any, path: _Path) -> Iterator[_Path]:
        if isinstance(stored, str) and not isinstance(parsed, str):
            # The text of a `Json[...]` field is a document too.
            with contextlib.suppress(ValueError, RecursionError):
                stored = json.loads(stored)
        if getattr(parsed, "__pydantic_root_model__", False):
            yield from self._ignored(parsed.root, stored, path)
        elif type(parsed) in self._fields and isinstance(stored, dict):
            fields = self._fields[type(parsed)]
            own_keys = {key for field in fields for key in (*field.stored_keys, *field.read_keys)}
            if not _can_rename_keys(type(parsed)):
                yield from self._dropped(stored, own_keys, path)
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
            yield from self._dropped(stored, parsed, path)
            # Validation converts keys, such as "7" to 7, and keeps their order.
            for key, stored_key in zip(parsed, stored, strict=False):
                own_key = key if key in stored else stored_key
                yield from self._ignored(parsed[key], stored[own_key], (*path, own_key))
        elif isinstance(parsed, Collection) and isinstance(stored, list):
            for index, (item, stored_item) in enumerate(zip(parsed, stored, strict=False)):
                yield from self._ignored(item, stored_item, (*path, index))

    def _dropped(
        self, stored: dict[str, object], known_keys: Collection[object], path: _Path
    ) -> Iterator[_Path]:
        """Searches the keys that the result lacks, if a hidden class has probably stored them."""
        if all(key in known_keys for key in stored):
            return
        for fields in self._hidden:
            if not _can_store(fields, stored, known_keys):
                continue
            yield from ((*path, key) for key in _unread(fields, stored) if key not in known_keys)
            # A class within one of its fields can also have made a union pass over it.
            parts = {
                key: stored[key] for key in _stored_keys(fields, stored) if key not in known_keys
            }
            for part_path, part in _objects_within(parts, path):
                for inner in self._hidden:
                    if _can_store(inner, part, part):
                        yield from ((*part_path, key) for key in _unread(inner, part))


def _stored_keys(fields: list[_Field], stored: dict[str, object]) -> list[str]:
    return [key for field in fields for key in field.stored_keys if key in stored]


def _can_store(fields: list[_Field], stored: dict[str, object], keys: Collection[object]) -> bool:
    """Returns whether `stored` has a class's required fields, and the class has those of `keys`."""
    own_keys = _stored_keys(fields, stored)
    has_required = all(_stored_keys([field], stored) for field in fields if field.is_required)
    return has_required and all(key in own_keys for key in stored if key in keys)


def _unread(fields: list[_Field], stored: dict[str, object]) -> list[str]:
    """Returns the keys of `stored` that belong to a field which finds nothing to read."""
    missing = [field for field in fields if stored.keys().isdisjoint(field.read_keys)]
    return _stored_keys(missing, stored)


def _objects_within(stored: object, path: _Path) -> Iterator[tuple[_Path, dict[str, object]]]:
    if isinstance(stored, dict | list):
        for key, item in stored.items() if isinstance(stored, dict) else enumerate(stored):
            if isinstance(item, dict):
                yield (*path, key), item
            yield from _objects_within(item, (*path, key))


def _nodes(schema: object) -> Iterator[dict[str, Any]]:
    if isinstance(schema, dict):
        is_class = isinstance(schema.get("cls"), type) and "type" in schema
        if is_class or (schema.get("type") == "union" and "choices" in schema):
            yield schema
        yield from _nodes(list(schema.values()))
    elif isinstance(schema, list | tuple):
        for item in schema:
            yield from _nodes(item)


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
        if reads_names:
            read_keys.append(name)
        is_required = field.get("required", True) and field["schema"]["type"] != "default"
        yield _Field(name, stored_keys, read_keys, is_required)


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
