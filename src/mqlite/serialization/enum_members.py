"""Finds a stored member of an enum by its name, because a deploy can shift the numbers of `auto()`."""

from __future__ import annotations

import zlib
from collections.abc import Collection, Iterator
from contextlib import suppress
from enum import Enum, Flag
from functools import lru_cache, reduce
from operator import or_
from typing import Any

import msgspec
from msgspec.structs import replace

from mqlite.serialization.classes import find_class, has_name, path_of
from mqlite.serialization.encoders import encode_with_any_keys
from mqlite.serialization.type_notes import (
    AnyNote,
    Note,
    UnknownClass,
    collect,
    collect_entries,
    order_of_items,
    order_of_keys,
    spread,
    spread_entries,
)

_NewNumbers = dict[tuple[Any, ...], int]
"""The current number of each stored member that has changed it, by `_identify`."""


def describe_member(member: Enum) -> Note:
    cls, name, value = type(member), _name_of(member), member.value
    return Note(
        member=(cls.__name__, name),
        path=path_of(cls),
        number=int(value) if is_numbered(member) else None,
        other_members=_checksum_others(cls, name) if isinstance(value, int) else 0,
        equals_value=bool(member == value),
    )


def is_numbered(member: Enum) -> bool:
    return isinstance(member.value, int) and not isinstance(member.value, bool)


def _name_of(member: Enum) -> str:
    """Returns "" for a value that the enum accepts without declaring it. Flags are named one by
    one, because a deploy may extend a name for several, such as `ALL`."""
    if isinstance(member, Flag):
        flags = [each for each in type(member) if each in member]
        is_whole = sum(each.value for each in flags) == member.value
        return "|".join(str(each.name) for each in flags) if is_whole else ""
    name = getattr(member, "_name_", "")
    return name if name in type(member).__members__ else ""


@lru_cache(1024)
def _checksum_others(cls: type[Enum], name: str) -> int:
    others = {each.name for each in cls}.difference(_split_name(cls, name))
    return zlib.crc32(msgspec.json.encode(sorted(others))) if name else 0


def _split_name(cls: type[Enum], name: str) -> list[str]:
    return name.split("|") if issubclass(cls, Flag) else [name]


def member_by_name(cls: type[Enum], note: Note) -> Enum | None:
    assert note.member
    with suppress(KeyError):
        return reduce(or_, (cls[each] for each in _split_name(cls, note.member[1])))
    return None


def has_json(member: Enum, data: Any) -> bool:
    with suppress(TypeError):  # Its value has no JSON.
        return bool(msgspec.json.decode(encode_with_any_keys(member)) == data)
    return False


def find_member(cls: type[Enum], note: Note, data: Any) -> Enum:
    """Returns the member that was stored with this JSON data. A deploy may have changed its name
    or its value. Raises UnknownClass."""
    assert note.member
    if (found := member_by_name(cls, note)) is not None:
        return found
    enum_name, name = note.member
    members = []
    with suppress(ValueError):  # Iterating would omit the combinations of flags.
        members = [cls(data)] if issubclass(cls, Flag) or not name else [*cls]
    for member in members:
        if has_json(member, data) and note.other_members in (
            0,
            _checksum_others(cls, _name_of(member)),
        ):
            return member
    stored = f"{enum_name}.{name}" if name else f"a member of {enum_name}"
    raise UnknownClass(
        f"is {stored}, which that enum no longer has; keep it as an alias, or upgrade this process"
    )


def find_member_like(example: Enum, note: AnyNote, data: Any) -> Enum | None:
    """Like `find_member`, but returns None unless the note has a member of the example's enum. A
    deploy may have renamed that enum."""
    if not isinstance(note, Note) or not note.member:
        return None
    if has_name(type(example), note.member[0]):
        return find_member(type(example), note, data)
    member = member_by_name(type(example), note)
    return member if member is not None and has_json(member, data) else None


def find_named_enum(enums: Collection[type[Enum]], note: Note) -> Any:
    """Returns the one of an annotation's enums that the note means, or None."""
    assert note.member
    found = find_class(enums, note.member[0], note.path)
    if found is None and note.is_declared:  # A deploy has renamed it.
        matches = [cls for cls in enums if member_by_name(cls, note) is not None]
        return matches[0] if len(matches) == 1 else None
    return found


def renumber(data: Any, note: AnyNote, enums: Collection[type[Enum]]) -> tuple[Any, AnyNote]:
    """Returns JSON data and its note with the numbers that the members of these enums have now.
    This precedes decoding, so that validators see the right members. Raises UnknownClass."""
    numbers: _NewNumbers = {}
    for key, each in {_identify(each): each for each in _numbered_members(note)}.items():
        if cls := find_named_enum(enums, each):
            value = find_member(cls, each, each.number).value
            if value != each.number:
                numbers[key] = value
    return _renumber(data, note, numbers) if numbers else (data, note)


def _identify(note: Note) -> tuple[Any, ...]:
    return note.path, note.member, note.number


def _numbered_members(note: AnyNote) -> Iterator[Note]:
    notes = [note]
    for each in notes:  # The loop appends to `notes`.
        if isinstance(each, Note):
            if each.member and each.number is not None:
                yield each
            notes += each.each, each.keys, *each.parts, *each.fields.values()


def _renumber(data: Any, note: AnyNote, numbers: _NewNumbers) -> tuple[Any, AnyNote]:
    if not isinstance(note, Note):
        return data, note
    if note.member:
        new = numbers.get(_identify(note))
        # A serializer may have written something else than the number. A key is its text.
        if new is None or data not in (note.number, str(note.number)):
            return data, note
        return str(new) if isinstance(data, str) else new, replace(note, number=new)
    if note.fields:
        return _renumber_fields(data, note, numbers)
    if isinstance(data, list):
        order = order_of_items(data) if note.type else range(len(data))
        items, notes = _renumber_each(data, spread(note, len(data), order), numbers)
        if note.type:
            notes = [notes[index] for index in order_of_items(items)]
        return items, replace(collect(notes), type=note.type)
    if isinstance(data, dict):
        key_notes, part_notes = spread_entries(note, data)
        keys, key_notes = _renumber_each(data, key_notes, numbers)
        parts, part_notes = _renumber_each(data.values(), part_notes, numbers)
        renumbered = dict(zip(keys, parts, strict=True))
        return renumbered, collect_entries(order_of_keys(renumbered), key_notes, part_notes)
    return data, note


def _renumber_each(
    items: Collection[Any], notes: list[AnyNote], numbers: _NewNumbers
) -> tuple[list[Any], list[AnyNote]]:
    pairs = [_renumber(*pair, numbers) for pair in zip(items, notes, strict=True)]
    return [item for item, _ in pairs], [note for _, note in pairs]


def _renumber_fields(data: Any, note: Note, numbers: _NewNumbers) -> tuple[Any, Note]:
    fields = dict(note.fields)
    data = data.copy() if isinstance(data, dict | list) else data
    for name, part in note.fields.items():
        key = note.renamed.get(name, name)
        if key is None:
            data, fields[name] = _renumber(data, part, numbers)
        else:
            with suppress(LookupError, TypeError):  # A serializer has left the field out.
                data[key], fields[name] = _renumber(data[key], part, numbers)
    return data, replace(note, fields=fields)
