"""Decodes what a later version of mqlite may have written, in a database or a broker's response.

Some structs, such as `OutMessage`, refuse unknown fields because they are also parts of requests.
"""

from __future__ import annotations

from typing import Any, TypeVar, get_args, get_origin

import msgspec

T = TypeVar("T")


def decode_known_fields(
    decoder: msgspec.json.Decoder[T] | msgspec.msgpack.Decoder[T], data: bytes
) -> T:
    """Decodes the data, ignoring unknown fields at any depth. Raises msgspec.DecodeError."""
    try:
        return decoder.decode(data)
    except msgspec.ValidationError:
        codec = msgspec.json if isinstance(decoder, msgspec.json.Decoder) else msgspec.msgpack
        return decoder.decode(codec.encode(_keep_known(codec.decode(data), decoder.type)))


def _keep_known(data: Any, target_type: Any) -> Any:
    if isinstance(data, list):
        return [_keep_known(each, target_type) for each in data]
    struct = struct_in(target_type)
    if not isinstance(data, dict) or struct is None:
        return data
    types = dict.fromkeys(data, struct) if get_origin(target_type) is dict else field_types(struct)
    return {name: _keep_known(value, types[name]) for name, value in data.items() if name in types}


def field_types(struct: type[msgspec.Struct]) -> dict[str, Any]:
    return {field.encode_name: field.type for field in msgspec.structs.fields(struct)}


def struct_in(target_type: Any) -> type[msgspec.Struct] | None:
    """Returns the struct class in a field's type, looking inside lists and unions; None if it has
    none."""
    if isinstance(target_type, type) and issubclass(target_type, msgspec.Struct):
        return target_type
    return next(filter(None, map(struct_in, get_args(target_type))), None)
