"""Decodes the JSON that a pydantic model has written.

A model is sent as `model_dump_json(by_alias=True)` writes it, because consumers in other languages
expect that form. pydantic itself cannot always read that form back:

- A field may have one alias for writing and another for reading.
- Computed fields are written, but count as unexpected input when they are read.
- A `Json` field is written as its parsed value, but must be read from a string.

So this module translates the document before pydantic validates it. The translation follows the
type's *core schema*, the tree of dicts by which pydantic describes a type.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

import msgspec

Schema = dict[str, Any]

_RECORD_TYPES: Final = ("model-fields", "dataclass-args", "typed-dict")
"""The types of core schemas that have named fields (records)."""
_NON_SCHEMA_KEYS: Final = ("default", "metadata", "serialization", "expected")
"""The keys of a schema that hold other data, which is not searched for nested schemas."""
# Floats are kept as raw JSON, so that a field of type Decimal loses no digits in the translation.
_parse: Final = msgspec.json.Decoder(float_hook=msgspec.Raw).decode


def build_json_decoder(adapter: Any) -> Callable[[bytes], Any]:
    """Returns a function that decodes JSON with a pydantic `TypeAdapter`."""
    validate: Callable[..., Any] = adapter.validate_json
    schemas = [*_nested_schemas(adapter.core_schema)]
    # Skip the translation if the type does not need it. Also skip it before pydantic 2.11, which
    # lacks the `by_name` option that the translated document relies on.
    if not any(map(_is_asymmetric, schemas)) or "by_name" not in validate.__annotations__:
        return validate
    translator = _Translator({each["ref"]: each for each in schemas if "ref" in each})

    def read(data: bytes) -> Any:
        try:
            document = translator.translate(adapter.core_schema, _parse(data))
        except msgspec.DecodeError:  # pydantic accepts NaN, which msgspec rejects
            return validate(data)
        return validate(msgspec.json.encode(document), by_name=True)

    return read


class _ModelField(NamedTuple):
    name: str
    written: str
    """The key under which serialization writes the field."""
    read: list[str]
    """The keys under which validation looks for the field."""
    schema: Schema
    excluded: bool


def _nested_schemas(node: Any) -> Iterator[Schema]:
    if isinstance(node, dict):
        is_schema = isinstance(node.get("type"), str)
        if is_schema:
            yield node
        node = [each for key, each in node.items() if not (is_schema and key in _NON_SCHEMA_KEYS)]
    if isinstance(node, list | tuple):
        for each in node:
            yield from _nested_schemas(each)


def _is_asymmetric(schema: Schema) -> bool:
    """Returns whether pydantic writes this schema differently from how it reads it."""
    if schema["type"] not in _RECORD_TYPES:
        return bool(schema["type"] == "json")
    # A pydantic dataclass is encoded by msgspec, which ignores aliases.
    written_without_aliases = schema["type"] == "dataclass-args"
    return bool(schema.get("computed_fields")) or any(
        field.read != [field.written] or (written_without_aliases and field.name != field.written)
        for field in _fields(schema)
    )


def _fields(record: Schema) -> list[_ModelField]:
    field_schemas = record["fields"]
    named = (
        field_schemas.items()
        if isinstance(field_schemas, dict)
        else [(each["name"], each) for each in field_schemas]
    )
    return [
        _ModelField(
            name,
            field.get("serialization_alias", name),
            _alias_keys(field.get("validation_alias", name)),
            field["schema"],
            field.get("serialization_exclude", False),
        )
        for name, field in named
    ]


def _alias_keys(alias: Any) -> list[str]:
    """Returns the top-level keys that an alias, `AliasPath` or `AliasChoices` reads."""
    if isinstance(alias, str):
        return [alias]
    # An `AliasPath` is a list of keys, and `AliasChoices` is a list of such lists.
    return [path[0] for path in alias] if isinstance(alias[0], list) else alias[:1]


class _Translator(NamedTuple):
    """Rewrites parsed JSON along a core schema. `definitions` has the schemas that others refer to,
    by `ref`."""

    definitions: dict[str, Schema]

    def translate(self, schema: Schema, data: Any, *, in_union: bool = False) -> Any:
        """Translates `data` into the form that validation with `by_name` accepts.

        `in_union` is set for the members of a union. An object is then translated only if this member
        could have written it.
        """
        kind = schema["type"]
        if kind == "definition-ref":
            return self.translate(self.definitions[schema["schema_ref"]], data, in_union=in_union)
        if kind in _RECORD_TYPES:
            return (
                self._translate_record(schema, data, in_union) if isinstance(data, dict) else data
            )
        if kind == "json":
            return data if isinstance(data, str) else msgspec.json.encode(data).decode()
        if kind == "nullable" and data is None:
            return None
        # For a union, use the first member that changes the data.
        if choices := schema.get("choices"):
            members = choices.values() if isinstance(choices, dict) else choices
            # A member of a union is either a schema, or a tuple of a schema and its label.
            unlabelled = (each[0] if isinstance(each, tuple) else each for each in members)
            results = (self.translate(each, data, in_union=True) for each in unlabelled)
            return next((each for each in results if each != data), data)
        if (items := schema.get("items_schema")) and isinstance(data, list):
            # A tuple has a schema for each position; the last schema covers all further items.
            items = items if isinstance(items, list) else [items]
            return [
                self.translate(items[min(index, len(items) - 1)], each, in_union=in_union)
                for index, each in enumerate(data)
            ]
        if (values := schema.get("values_schema")) and isinstance(data, dict):
            return {
                key: self.translate(values, each, in_union=in_union) for key, each in data.items()
            }
        # Other schemas, such as a default or a validator function, may wrap an inner schema.
        inner = schema.get("schema") or schema.get("json_schema") or schema.get("lax_schema")
        return self.translate(inner, data, in_union=in_union) if inner else data

    def _translate_record(
        self, schema: Schema, data: dict[str, Any], in_union: bool
    ) -> dict[str, Any]:
        """Drops an object's computed fields, and moves each other field to a key that validation
        reads."""
        fields = _fields(schema)
        computed = {
            each.get("alias", each["property_name"]) for each in schema.get("computed_fields", ())
        }
        if in_union and not _could_write(fields, computed, data):
            return data
        read_keys = {key for field in fields for key in field.read}
        translated = {
            key: each for key, each in data.items() if key in read_keys or key not in computed
        }
        for field in fields:
            # If validation would not find the field, move it from its written key to its name.
            # Leave it in place if another field is read from that key.
            key = next((each for each in field.read if each in data), field.name)
            if key not in data and field.written in translated and field.written not in read_keys:
                translated[key] = translated.pop(field.written)
            if key in translated:
                translated[key] = self.translate(field.schema, translated[key])
        return translated


def _could_write(fields: list[_ModelField], computed: set[str], data: dict[str, Any]) -> bool:
    """Returns whether this record type could have written `data`: all the keys that it writes are
    present, and each of its `Literal` fields has an allowed value."""
    written = [field for field in fields if not field.excluded]
    if not data.keys() >= computed | {field.written for field in written}:
        return False
    # The schema of a `Literal` lists its values under "expected". It may be inside a wrapper.
    tags = ((f.written, f.schema.get("schema", f.schema).get("expected")) for f in written)
    return all(data[key] in allowed for key, allowed in tags if allowed)
