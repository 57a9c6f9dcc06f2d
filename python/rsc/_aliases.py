"""Makes pydantic read each field from the key under which a publish stores it.

If the two differ, as with a `serialization_alias`, the field silently gets its default, or a union
chooses another class. So a copy of the type's core schema gets the stored key as a last alias.
"""

from collections.abc import Iterator
from itertools import product
from typing import Any

_CLASSES = ("model", "dataclass", "typed-dict")
# The parts of a schema that describe no stored data.
_NOT_STORED = ("python_schema", "computed_fields")


class AliasError(Exception):
    """A type cannot read back what a publish stores. The text names the field and the cure."""


class _Field:
    def __init__(self, owner: Any, name: str, schema: Any) -> None:
        self.owner = owner
        self.schema = schema
        self.label = f"{owner['cls'].__name__}.{name}"
        is_excluded = schema.get("serialization_exclude")
        self.stored = [] if is_excluded else [schema.get("serialization_alias", name)]
        if not hasattr(owner["cls"], "__pydantic_serializer__"):
            # Outside a model, a plain dataclass or a `TypedDict` is stored without its aliases.
            self.stored.append(name)
        config = owner.setdefault("config", {})
        alias = config.get("validate_by_alias", True) and schema.get("validation_alias")
        steps = alias if isinstance(alias, list) else [alias or name]
        # Validation tries these in turn. Each is one key, or the steps of an `AliasPath`.
        paths = steps if isinstance(steps[0], list) else [steps]
        self.paths = [*paths, [name]] if config.get("validate_by_name") else paths
        self.unread = [key for key in self.stored if [key] not in self.paths]


def validator_for(model: Any) -> Any:
    """Returns a validator of `model` that reads every stored field, or raises `AliasError`."""
    from pydantic import TypeAdapter
    from pydantic_core import SchemaValidator

    adapter = TypeAdapter(model)
    # With `defer_build`, the schema is a mapping that builds itself when it is read.
    schema = _copy(dict(adapter.core_schema))
    definitions = {node["ref"]: node for node in schema.get("definitions", [])}
    nodes = list(_nodes(schema, definitions.copy()))
    classes = [node for node in nodes if node["type"] in _CLASSES and "cls" in node]
    fields = [field for node in classes if not node.get("root_model") for field in _fields_of(node)]
    if not any(field.unread for field in fields):
        return adapter
    for node in nodes:
        if _calls_custom_code(node) or node["type"] == "union":
            inner = set(map(id, _nodes(node, definitions.copy())))
            _refuse_unread_keys(node, [field for field in fields if id(field.schema) in inner])
    for field in fields:
        field.schema["validation_alias"] = field.paths + [[key] for key in field.unread]
        field.owner["config"]["validate_by_alias"] = True
    config = next((node.get("config") for node in classes if node["cls"] is model), None)
    return SchemaValidator(schema, config, _use_prebuilt=False)


def _refuse_shared_keys(fields: list[_Field]) -> None:
    """Raises if a field tries another field's key, or a part of its own value, before its key."""
    for reader, writer in product(fields, fields):
        missing = {*reader.stored}
        for key, *steps in reader.paths + [[key] for key in reader.unread]:
            is_own = reader is writer and not steps
            if key in writer.stored and not is_own and (missing or key in writer.unread):
                raise AliasError(
                    f"{writer.label} is stored as {key!r}, where {reader.label} reads other data; "
                    f"give {writer.label} a serialization_alias that no field reads"
                )
            missing.discard(None if steps else key)


def _refuse_unread_keys(node: Any, fields: list[_Field]) -> None:
    """Raises if a new key may have no effect, or makes a union take another class's messages."""
    read = {path[0] for field in fields for path in field.paths}
    for field in fields:
        if keys := [key for key in field.unread if key in read or node["type"] != "union"]:
            raise AliasError(
                f"{field.label} is stored as {keys[0]!r}, but does not read that key; "
                "add it to the field's validation_alias, with AliasChoices"
            )


def _calls_custom_code(node: Any) -> bool:
    """Code that gets the stored data may pass it to a class's own validator, instead of ours."""
    is_validator = isinstance(node.get("function"), dict) and node["type"] != "function-after"
    return is_validator or node["type"] == "chain" or node.get("custom_init") is True


def _copy(item: Any) -> Any:
    if type(item) is dict:
        return {key: _copy(value) for key, value in item.items()}
    return type(item)(map(_copy, item)) if type(item) in (list, tuple) else item


def _nodes(item: Any, unvisited: dict[str, Any]) -> Iterator[Any]:
    """Yields the schemas that JSON can reach from `item`, also through the `unvisited` ones."""
    if type(item) is dict and isinstance(item.get("type"), str):
        yield item
        yield from _nodes(unvisited.pop(item.get("schema_ref", ""), None), unvisited)
        item = [value for key, value in item.items() if key not in _NOT_STORED]
    if type(item) in (dict, list, tuple):
        for part in item.values() if type(item) is dict else item:
            yield from _nodes(part, unvisited)


def _fields_of(node: Any) -> list[_Field]:
    inner = node
    # Validators can wrap the fields.
    while "schema" in inner:
        inner = inner["schema"]
    fields = inner.get("fields", {})
    by_name = fields if isinstance(fields, dict) else {field["name"]: field for field in fields}
    fields = [_Field(node, name, schema) for name, schema in by_name.items()]
    _refuse_shared_keys(fields)
    return fields
