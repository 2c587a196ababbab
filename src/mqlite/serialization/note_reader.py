"""Applies a value's type notes, after its annotation has decoded the JSON.

The annotation still decides. A note converts a scalar only at an open place, or to another member
of its union. It chooses only a class that is declared at its place, a subclass of one, or at an open
place a registered class or an enum.
A part that does not fit its note stays as it is.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import suppress
from copy import copy
from enum import Enum
from importlib import import_module
from inspect import isabstract
from typing import Any, Final

import msgspec

from mqlite.runtime.time_classes import real_class_of
from mqlite.serialization import classes, enum_members
from mqlite.serialization.classes import has_fields, read_field
from mqlite.serialization.decoders import decode_data, describe_mismatch
from mqlite.serialization.registered_types import converters
from mqlite.serialization.shapes import (
    OPAQUE,
    OPEN,
    classes_at,
    field_shapes,
    field_types,
    fields_to_visit,
    is_choice_at,
    named_enums,
    part_for,
)
from mqlite.serialization.stable_sets import has_stable_hash, make_stable_set
from mqlite.serialization.type_notes import (
    KEY_SPELLINGS,
    MODULE_BY_SCALAR,
    NO_NOTE,
    PLAIN_TYPES,
    AnyNote,
    Note,
    UnknownClass,
    Use,
    order_of_items,
    spread,
    spread_entries,
)

_PARSERS: Final[dict[str, Any]] = {
    "bool": {"1": True, "true": True, "0": False, "false": False}.__getitem__,
    "int": int,
    "str": str,
    "float": float,
    "utf8": str.encode,
}
_IN_PLAIN_OBJECT: Final = copy(OPAQUE)
"""The place of the fields of an object that arrives as a dict, because its own place is open."""
_MISSING: Final = object()


class Pending(msgspec.Struct):
    """Stands for an object that its declared class refuses, until its note has chosen a subclass."""


class NoteReader:
    """Restores one value.

    - `has_validators` says whether the annotation has run code that has checked the JSON.
    - `is_trial` is for a writer that reads its own value, to learn which objects can be rebuilt.
      It tries `open_classes` at open places, because a later reader may name them.
    """

    def __init__(
        self,
        use: Use,
        *,
        has_validators: bool,
        is_trial: bool = False,
        open_classes: Collection[type] = (),
    ) -> None:
        self._use, self._has_validators = use, has_validators
        self._is_trial, self._open_classes = is_trial, open_classes
        self._found: dict[tuple[Any, ...], Any] = {}

    def restore(
        self, value: Any, place: Any, note: AnyNote, data: Any, is_hashed: bool = False
    ) -> Any:
        """`data` is the value's plain JSON, which is not changed. `is_hashed` is true within a key
        or an item of a set, where a list was a tuple. Raises UnknownClass."""
        if note is None and type(value) in PLAIN_TYPES:
            return value
        if value is None and note in ("inf", "-inf"):
            # The signal's validators have seen None.
            is_signal = self._use.is_from_sender and not self._use.is_argument
            return None if is_signal else float(str(note))
        described = part_for(value, place)
        is_open = described is OPEN
        if is_open and note is None and not is_hashed:
            return value
        if not isinstance(note, Note):
            if note and type(data) is str and not is_open and self._may_choose(value, place, note):
                return self._parse(data, note)
            if type(value) is str:
                return self._parse(value, note) if is_open else value
            note = NO_NOTE
        elif note.member:
            return self._restore_member(value, place, described, note, data)
        elif note.names and (chosen := self._choose_class(value, place, described, note, data)):
            value, note, data = self._rebuild(value, chosen, note, data)
            described = OPAQUE if has_fields(type(value)) else described
        if type(value) is Pending:
            raise UnknownClass("fits no subclass")
        try:
            if isinstance(value, dict):
                return self._restore_dict(value, described, note, data)
            if isinstance(value, list | tuple | set | frozenset):
                return self._restore_items(value, described, note, data, is_hashed)
            if type(value) is str and is_open and note.type == "json":
                key = msgspec.json.decode(KEY_SPELLINGS.get(value, value))
                return self.restore(key, OPEN, note.each, key, is_hashed=True)
            self._restore_fields(value, described, note, data)
        except (TypeError, ValueError, LookupError, RecursionError):
            pass
        return value

    def _may_choose(self, value: Any, place: Any, note: str) -> bool:
        """Whether a union has taken a scalar for another of its members."""
        if type(value).__name__ == note or not is_choice_at(place, note):
            return False
        # Validators have seen the text of a sender's scalar, but not what the note would make of it.
        return note == "str" or not (self._use.is_from_sender and self._has_validators)

    def _parse(self, text: str, note: str | None) -> Any:
        with suppress(TypeError, ValueError, LookupError, ArithmeticError):
            if note in _PARSERS:
                return _PARSERS[note](text)
            cls = getattr(import_module(MODULE_BY_SCALAR[str(note)]), str(note))
            return msgspec.convert(text, real_class_of(cls) or cls)
        return text

    def _find(self, roots: Collection[type], name: str, path: str) -> Any:
        key = (*roots, name, path)
        if key not in self._found:
            self._found[key] = classes.find_class(roots, name, path)
        return self._found[key]

    # Members

    def _restore_member(self, value: Any, place: Any, described: Any, note: Note, data: Any) -> Any:
        assert note.member
        if described is OPEN or described is _IN_PLAIN_OBJECT:
            # A key is text even if it stands for a number.
            data = note.number if value == str(note.number) else value
            is_wanted = note.is_registered or (self._use.with_members and not note.equals_value)
            if not is_wanted or isinstance(value, Enum):
                return data if note.equals_value else value
            if (cls := self._find([Enum], note.member[0], note.path)) is None:
                raise _unknown_class(note.member[0], note)
        else:  # A union may have taken the value for another of its types.
            enums = [cls for cls in classes_at(place) if issubclass(cls, Enum)]
            cls = self._find(enums, note.member[0], note.path) if enums else None
            if cls is None or isinstance(value, cls) or data is _MISSING:
                return value
        member = enum_members.find_member(cls, note, data)
        # Only the value shows that an enum of another module is the same, and only the value was validated.
        is_other = classes.path_of(cls) != note.path and not classes.is_registered(cls)
        is_validated = self._use.is_from_sender and self._has_validators
        if (is_other or is_validated) and not enum_members.has_json(member, data):
            raise _unknown_class(".".join(note.member), note)
        return member

    # Objects

    def _choose_class(self, value: Any, place: Any, described: Any, note: Note, data: Any) -> Any:
        """Returns the class as which to decode the object again, or None to keep the value."""
        name, decoded = note.names[0], type(value)
        if data is _MISSING or (decoded.__name__ == name and classes.path_of(decoded) == note.path):
            return None
        if (described is OPEN or described is _IN_PLAIN_OBJECT) and not has_fields(decoded):
            if not note.is_registered:
                return self._find(self._open_classes, name, note.path)
            if (cls := self._find(classes.aliases_by_class, name, note.path)) is None:
                raise _unknown_class(name, note)
            return cls
        declared = classes_at(place) or [decoded]
        declared = [cls for cls in declared if has_fields(cls) or cls in converters]
        exact = [cls for cls in declared if classes.path_of(cls) == note.path]
        bases = exact or [
            cls for each in note.names for cls in declared if classes.has_name(cls, each)
        ]
        base = next(iter(bases), None)
        if base is None or not classes.has_name(base, name):
            if subclass := self._choose_subclass(value, bases[:1] or declared, note, data):
                return subclass
            base = base or _find_renamed(declared, note, data)
        return None if base is None or isinstance(value, base) else base

    def _choose_subclass(self, value: Any, bases: list[type], note: Note, data: Any) -> Any:
        if not note.replaces:
            return None
        name = note.names[0]
        is_due = any(classes.has_name(base, each) for base in bases for each in note.replaces)
        if (cls := self._find(bases, name, note.path)) is None:
            if is_due and not self._is_trial:
                raise _unknown_class(name, note)
            return None
        base = next(base for base in bases if base in cls.__mro__)
        if self._use.is_from_sender:
            if not classes.may_replace(cls, base):
                return None
            if type(value) is Pending and not (classes.is_registered(cls) or _accepts(base, data)):
                return None
        elif not (is_due or classes.may_replace(cls, base)):
            return None
        return None if self._is_trial and not _has_added_fields(cls, base, data) else cls

    def _rebuild(self, value: Any, cls: Any, note: Note, data: Any) -> tuple[Any, Any, Any]:
        """Returns the object, with the note and the data from which it was built."""
        new_data, new_note = data, note
        if enums := named_enums(cls):
            new_data, new_note = enum_members.renumber(data, note, enums)  # type: ignore[assignment]
        try:
            return decode_data(cls, new_data), new_note, new_data
        except Exception as error:  # Validators are the application's code.
            if self._is_trial and not note.is_registered:
                return value, note, data
            raise UnknownClass(f"does not fit {cls.__name__}: {describe_mismatch(error)}") from None

    def _restore_fields(self, value: Any, described: Any, note: Note, data: Any) -> None:
        cls = value.__class__
        notes = note.fields
        if isinstance(data, dict) and (note.parts or note.each):  # A dict was sent for this object.
            note_by_key: dict[Any, AnyNote] = dict(
                zip(data, spread_entries(note, data)[1], strict=True)
            )
            notes = {name: note_by_key.get(key) for name, key in classes.json_keys(cls).items()}
        shapes = fields_to_visit(cls)
        if note.kept or not notes.keys() <= shapes.keys():
            shapes = field_shapes(cls)
        if shapes:
            # The description of a generic class has the types of its arguments.
            declared = {each.name: each.type for each in getattr(described, "fields", ())}
            keys = classes.json_keys(cls)
            for name, shape in shapes.items():
                restored = part = read_field(value, name)
                source = _part_of(data, keys.get(name, name)) if note is not NO_NOTE else _MISSING
                if name in note.kept and source is not _MISSING and not self._use.is_from_sender:
                    restored = _as_stored(cls, name, part, source)
                place = declared.get(name, shape.type)
                restored = self.restore(restored, place, notes.get(name), source)
                if restored is not part and isinstance(value, msgspec.Struct):
                    msgspec.structs.force_setattr(value, name, restored)
                elif restored is not part:
                    object.__setattr__(value, name, restored)  # The class may be frozen.
        if note.unset and hasattr(value, "model_fields_set"):
            value.model_fields_set.difference_update(note.unset)

    # Containers

    def _restore_dict(
        self, value: dict[Any, Any], described: Any, note: Note, data: Any
    ) -> dict[Any, Any]:
        default = _default_place(described)
        key_type = getattr(described, "key_type", default)
        value_type = getattr(described, "value_type", default)
        type_by_key = {each.encode_name: each.type for each in getattr(described, "fields", ())}
        field_notes = {note.renamed.get(name, name): part for name, part in note.fields.items()}
        sources = data if isinstance(data, dict) else {}
        if sources is not value and len(sources) == len(value):  # The keys may be converted.
            sources = dict(zip(value, sources.values(), strict=True)) | sources
        restored = copy(value)
        restored.clear()
        for (key, part), key_note, part_note in zip(
            value.items(), *spread_entries(note, value), strict=True
        ):
            place = type_by_key.get(key, value_type)
            if key in field_notes:  # Without its annotation, an object is nearly plain JSON.
                is_open = default is not OPAQUE or part_for(None, place) is OPEN
                place, part_note = _IN_PLAIN_OBJECT if is_open else OPAQUE, field_notes[key]
            source = sources.get(key, _MISSING)
            key = self.restore(key, key_type, key_note, key if type(key) is str else _MISSING)
            restored[key] = self.restore(part, place, part_note, source)
        return restored if len(restored) == len(value) else value

    def _restore_items(
        self, value: Any, described: Any, note: Note, data: Any, is_hashed: bool
    ) -> Any:
        is_open, is_set = described is OPEN, isinstance(value, set | frozenset)
        fields = [each.type for each in getattr(described, "fields", ())]  # of a named tuple
        type_by_index = dict(enumerate(getattr(described, "item_types", fields)))
        item_type = getattr(described, "item_type", _default_place(described))
        decoded = [*value]
        is_parallel = isinstance(data, list) and len(data) == len(decoded) and not is_set
        sources = data if is_parallel else [_MISSING] * len(decoded)
        # The positions of a list mean nothing once the annotation has made a set of it.
        order: Iterable[int] = () if is_set else range(len(decoded))
        if note.type and note.parts:
            order = order_of_items(decoded)
        becomes_set = is_open and note.type in ("set", "frozenset")
        is_hashed = is_hashed or becomes_set
        parts = zip(decoded, spread(note, len(decoded), order), sources, strict=True)
        items = [
            self.restore(item, type_by_index.get(index, item_type), part, source, is_hashed)
            for index, (item, part, source) in enumerate(parts)
        ]
        is_changed = any(new is not old for new, old in zip(items, decoded, strict=True))
        if becomes_set or type(value) in (set, frozenset):
            is_frozen = type(value) is frozenset or (is_open and note.type == "frozenset")
            if not (items and all(map(has_stable_hash, items))):
                return make_stable_set(items, is_frozen=is_frozen)
            # Such a set keeps Python's own order, by which a waiting job may have named its steps.
            if is_changed or becomes_set:
                return (frozenset if is_frozen else set)(sorted(items, key=repr))
        elif is_open and is_hashed:
            return tuple(items)
        return getattr(value, "_make", type(value))(items) if is_changed else value


def _default_place(described: Any) -> Any:
    return described if described is OPEN or described is _IN_PLAIN_OBJECT else OPAQUE


def _part_of(data: Any, key: str | int | None) -> Any:
    if key is None:
        return data
    try:
        return data[key] if isinstance(data, dict | list) else _MISSING  # type: ignore[index]
    except (LookupError, TypeError):
        return _MISSING


def _as_stored(cls: type, name: str, built: Any, data: Any) -> Any:
    """Returns a field as it was stored, without what a validator or `__post_init__` makes of it."""
    with suppress(Exception):
        stored = decode_data(field_types(cls)[name], data)
        if type(stored) is type(built) or stored is None or built is None:
            return stored
    return built


def _has_added_fields(cls: type, base: type, data: Any) -> bool:
    """Inside another model, pydantic writes only the fields of the declared class."""
    if not classes.is_model(cls):
        return True
    keys, inherited = classes.json_keys(cls), classes.json_keys(base)
    return all(_part_of(data, keys[name]) is not _MISSING for name in keys.keys() - inherited)


def _accepts(cls: type, data: Any) -> bool:
    """Whether a class accepts those parts of the data that are its own fields."""
    if isabstract(cls):
        return True
    with suppress(Exception):
        keys = classes.json_keys(cls).values()
        decode_data(cls, {key: part for key, part in data.items() if key in keys})
        return True
    return False


def _find_renamed(declared: list[type], note: Note, data: Any) -> type | None:
    """If a union has no class of the noted name, returns the one that could have written the data."""
    if len(declared) < 2 or not isinstance(data, dict):
        return None
    fitting = [
        cls
        for cls in declared
        if {*classes.json_keys(cls).values()} == data.keys() and _accepts(cls, data)
    ]
    if len(fitting) > 1:
        raise _unknown_class(note.names[0], note)
    return next(iter(fitting), None)


def _unknown_class(name: str, note: Note) -> UnknownClass:
    return UnknownClass(
        f"has {name[:100]!r} ({note.path[:200]}), which this process lacks; import it, or pass"
        " its old name to mqlite.register_type as aliases"
    )
