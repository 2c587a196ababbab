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
"""The types of core schemas that have named fields. This module calls such a schema a *record*."""
_CHANGING_KEYS: Final = (
    "serialization",
    "post_init",
    "custom_init",
    "strip_whitespace",
    "to_lower",
    "to_upper",
)
_NON_SCHEMA_KEYS: Final = ("default", "metadata", "serialization", "expected")
"""The keys of a schema that hold other data, which is not searched for nested schemas."""
# Floats keep their original text (`msgspec.Raw`), so that a field of type Decimal loses no digits
# in the translation.
_parse: Final = msgspec.json.Decoder(float_hook=msgspec.Raw).decode


def build_json_decoder(adapter: Any) -> Callable[[bytes], Any]:
    """Returns a function that decodes JSON with a pydantic `TypeAdapter`."""
    validate: Callable[..., Any] = adapter.validate_json
    schemas = [*_nested_schemas(adapter.core_schema)]
    # Skip the translation if the type does not need it, or if pydantic is older than 2.11. Those
    # versions lack the option `by_name`, which the translation relies on: it lets validation find a
    # field by its name as well as by its alias.
    if not any(map(_is_asymmetric, schemas)) or "by_name" not in validate.__annotations__:
        return validate
    translator = _Translator({schema["ref"]: schema for schema in schemas if "ref" in schema})

    def decode(data: bytes) -> Any:
        try:
            document = translator.translate(adapter.core_schema, _parse(data))
        except msgspec.DecodeError:  # pydantic accepts NaN, which msgspec rejects
            return validate(data)
        return validate(msgspec.json.encode(document), by_name=True)

    return decode


def may_change_values(core_schema: Any) -> bool:
    """Whether writing or validating a type can run the application's code, or tidy a text."""
    return not isinstance(core_schema, dict) or any(  # A model may not be built yet.
        schema["type"].startswith("function")
        or any(schema.get(key) for key in _CHANGING_KEYS)
        or any(schema.get("config", {}).get(f"str_{key}") for key in _CHANGING_KEYS)
        for schema in _nested_schemas(core_schema)
    )


class _ModelField(NamedTuple):
    name: str
    output_key: str
    """The key under which serialization writes the field."""
    input_keys: list[str]
    """The keys under which validation looks for the field."""
    schema: Schema
    excluded: bool


def _nested_schemas(node: Any) -> Iterator[Schema]:
    """Yields every schema in this part of a core schema, at any depth."""
    if isinstance(node, dict):
        is_schema = isinstance(node.get("type"), str)
        if is_schema:
            yield node
        for key, child in node.items():
            if not (is_schema and key in _NON_SCHEMA_KEYS):
                yield from _nested_schemas(child)
    elif isinstance(node, list | tuple):
        for child in node:
            yield from _nested_schemas(child)


def _is_asymmetric(schema: Schema) -> bool:
    """Returns whether pydantic writes this schema differently from how it reads it."""
    if schema["type"] not in _RECORD_TYPES:
        return bool(schema["type"] == "json")
    # Unlike a model, a pydantic dataclass is sent as msgspec writes it, which ignores aliases.
    written_without_aliases = schema["type"] == "dataclass-args"
    return bool(schema.get("computed_fields")) or any(
        field.input_keys != [field.output_key]
        or (written_without_aliases and field.name != field.output_key)
        for field in _fields(schema)
    )


def _fields(record: Schema) -> list[_ModelField]:
    field_schemas = record["fields"]
    # A dataclass lists its fields, whereas other records have a dict by name.
    named_fields = (
        field_schemas.items()
        if isinstance(field_schemas, dict)
        else [(field["name"], field) for field in field_schemas]
    )
    return [
        _ModelField(
            name=name,
            output_key=field.get("serialization_alias", name),
            input_keys=_alias_keys(field.get("validation_alias", name)),
            schema=field["schema"],
            excluded=field.get("serialization_exclude", False),
        )
        for name, field in named_fields
    ]


def _alias_keys(alias: Any) -> list[str]:
    """Returns the top-level keys that an alias, `AliasPath` or `AliasChoices` reads."""
    if isinstance(alias, str):
        return [alias]
    # An `AliasPath` is a list of keys, and `AliasChoices` is a list of such lists.
    return [path[0] for path in alias] if isinstance(alias[0], list) else alias[:1]


class _Translator(NamedTuple):
    """Rewrites parsed JSON along a core schema."""

    definitions: dict[str, Schema]
    """The schemas that others refer to, by their `ref`."""

    def translate(self, schema: Schema, data: Any, *, in_union: bool = False) -> Any:
        """Translates `data` into the form that validation with `by_name` accepts.

        `in_union` means that `schema` is one member of a union, such as `Cat` in `Cat | Dog`. The
        data might then be a `Dog`. So a JSON object is translated only if it has the fields that
        `Cat` writes.
        """
        schema_type = schema["type"]
        if schema_type == "definition-ref":
            return self.translate(self.definitions[schema["schema_ref"]], data, in_union=in_union)
        if schema_type in _RECORD_TYPES:
            return (
                self._translate_record(schema, data, in_union) if isinstance(data, dict) else data
            )
        if schema_type == "json":
            return data if isinstance(data, str) else msgspec.json.encode(data).decode()
        if schema_type == "nullable" and data is None:
            return None
        if choices := schema.get("choices"):
            return self._translate_union(choices, data)
        if (items_schema := schema.get("items_schema")) and isinstance(data, list):
            return self._translate_items(items_schema, data, in_union)
        if (values_schema := schema.get("values_schema")) and isinstance(data, dict):
            return {
                key: self.translate(values_schema, value, in_union=in_union)
                for key, value in data.items()
            }
        # Other schemas, such as a default or a validator function, may wrap an inner schema.
        inner = schema.get("schema") or schema.get("json_schema") or schema.get("lax_schema")
        return self.translate(inner, data, in_union=in_union) if inner else data

    def _translate_union(self, choices: dict[Any, Any] | list[Any], data: Any) -> Any:
        """Tries each member of the union, and returns the first translation that differs from
        `data`. If none differs, returns `data`."""
        members = choices.values() if isinstance(choices, dict) else choices
        for member in members:
            # A member is either a schema, or a tuple of a schema and its label.
            member_schema = member[0] if isinstance(member, tuple) else member
            translated = self.translate(member_schema, data, in_union=True)
            if translated != data:
                return translated
        return data

    def _translate_items(
        self, items_schema: Schema | list[Schema], items: list[Any], in_union: bool
    ) -> list[Any]:
        # A tuple has a schema for each position; the last schema covers all further items.
        schemas = items_schema if isinstance(items_schema, list) else [items_schema]
        return [
            self.translate(schemas[min(index, len(schemas) - 1)], item, in_union=in_union)
            for index, item in enumerate(items)
        ]

    def _translate_record(
        self, schema: Schema, data: dict[str, Any], in_union: bool
    ) -> dict[str, Any]:
        """Drops an object's computed fields, and moves each other field to a key that validation
        reads.

        For example, a field `user_id` with the serialization alias "userId" is written as
        `{"userId": 1}`, which becomes `{"user_id": 1}`.
        """
        fields = _fields(schema)
        computed_keys = {
            field.get("alias", field["property_name"])
            for field in schema.get("computed_fields", ())
        }
        if in_union and not _could_have_written(fields, computed_keys, data):
            return data
        all_input_keys = {key for field in fields for key in field.input_keys}
        # Drop the computed fields, but keep a key that an ordinary field is read from.
        translated = {
            key: value
            for key, value in data.items()
            if key in all_input_keys or key not in computed_keys
        }
        for field in fields:
            # Find the key that validation will read: it tries the field's input keys in order,
            # and then the field's name.
            read_key = next((key for key in field.input_keys if key in data), field.name)
            # If `data` lacks `read_key`, move the value from `output_key` to `read_key`. Do not
            # move it if validation also reads `output_key`, because another field may need the
            # value there.
            can_move = field.output_key in translated and field.output_key not in all_input_keys
            if read_key not in data and can_move:
                translated[read_key] = translated.pop(field.output_key)
            if read_key in translated:  # the value may contain nested records
                translated[read_key] = self.translate(field.schema, translated[read_key])
        return translated


def _could_have_written(
    fields: list[_ModelField], computed_keys: set[str], data: dict[str, Any]
) -> bool:
    """Returns whether this record type could have written `data`: all the keys that it writes are
    present, and each of its `Literal` fields has an allowed value."""
    written_fields = [field for field in fields if not field.excluded]
    written_keys = computed_keys | {field.output_key for field in written_fields}
    if not data.keys() >= written_keys:
        return False
    for field in written_fields:
        # The schema of a `Literal` lists its values under "expected". That schema may be nested in
        # another, for example if the field has a default.
        allowed_values = field.schema.get("schema", field.schema).get("expected")
        if allowed_values and data[field.output_key] not in allowed_values:
            return False
    return True
