"""Takes a value's type notes."""

from __future__ import annotations

from collections.abc import Collection
from datetime import time
from enum import Enum
from functools import lru_cache
from math import isinf
from typing import Any, NamedTuple

from msgspec.structs import replace

from mqlite.errors import InvalidArgument
from mqlite.serialization import classes
from mqlite.serialization.classes import read_field
from mqlite.serialization.differences import Loss
from mqlite.serialization.enum_members import describe_member, is_numbered
from mqlite.serialization.registered_types import converter_of, unwrap_numpy
from mqlite.serialization.shapes import (
    OPAQUE,
    OPEN,
    field_shapes,
    field_types,
    named_enums,
    part_for,
)
from mqlite.serialization.type_notes import (
    MODULE_BY_SCALAR,
    NO_NOTE,
    PLAIN_TYPES,
    AnyNote,
    Note,
    Use,
    collect,
    collect_entries,
    order_of_items,
    order_of_keys,
)


class _ClassPlan(NamedTuple):
    """What the writer notes of each object of one class."""

    fields: tuple[str, ...]
    """The fields that may need a note."""
    typed_fields: frozenset[str]
    """Those of them whose annotation restores a scalar."""
    model_fields: tuple[str, ...]
    writes_bytes_as_text: bool | None
    """None unless the class is a pydantic model, which has its own rule for bytes."""
    template: Note
    """The part of the note that identifies the class."""


class NoteWriter:
    """Takes the notes of one value, whose annotation names the classes and enums in `named`.

    Without `with_classes`, it names an object's class only if that is registered, or if the
    annotation does not provide for it. `with_strings` is for an annotation such as `Decimal | str`,
    which could take a string for something else. `losses` are the fields to note as kept, and the
    objects that must arrive as their base class.
    """

    def __init__(
        self,
        use: Use,
        named: Collection[type],
        *,
        with_classes: bool = False,
        with_strings: bool = False,
        losses: Collection[Loss] = (),
    ) -> None:
        self.plan_by_class: dict[type, _ClassPlan] = {}
        """Has an entry for the class of each object that the writer has met."""
        self.has_registered = False
        self._use, self._named, self._with_classes, self._losses = use, named, with_classes, losses
        self._string_note = "str" if with_strings else None
        self._member_notes: dict[int, Note | None] = {}

    def describe(self, value: Any) -> AnyNote:
        """Raises InvalidArgument for an argument with a `time` that would lose its zone."""
        try:
            note = self._describe(value, "bytes")
            if note is None and isinstance(value, Enum):
                return self._describe_member(value)
            return note
        except (TypeError, RecursionError):  # A model's own serializer can encode more than we can.
            return None

    def _describe(self, value: Any, bytes_note: str) -> AnyNote:
        """`bytes_note` says how the enclosing object writes bytes, and is "" if that is unknown."""
        cls: Any = type(value)
        if cls in PLAIN_TYPES:
            if cls is str:
                return self._string_note
            return _describe_float(value) if cls is float else None
        if plan := self.plan_by_class.get(cls):
            return self._describe_object(value, plan, bytes_note)
        if isinstance(value, dict):
            note = self._describe_dict(value, bytes_note)
        elif isinstance(value, list | tuple | set | frozenset):
            notes = [self._describe(item, bytes_note) for item in value]
            note = collect(notes)
            if isinstance(value, set | frozenset):
                note.type = "set" if isinstance(value, set) else "frozenset"
                if note.parts:
                    note.parts = [notes[index] for index in order_of_items([*value])]
        elif classes.has_fields(cls) and not isinstance(value, Enum):
            plan = self.plan_by_class[cls] = self._plan(cls)
            return self._describe_object(value, plan, bytes_note)
        else:
            return self._describe_scalar(value, bytes_note)
        return None if note == NO_NOTE else note

    def _describe_scalar(self, value: Any, bytes_note: str) -> AnyNote:
        if isinstance(value, Enum):
            if is_numbered(value) or value != value.value:
                return self._describe_member(value)
        elif converter := converter_of(type(value)):
            self.has_registered, cls = True, converter.cls
            return Note(names=[cls.__name__], path=classes.path_of(cls), is_registered=True)
        kind: type = type(value)
        if name := _scalar_name(kind):
            is_zoned = isinstance(value, time) and value.tzinfo and value.utcoffset() is None
            if is_zoned and self._use.is_argument:
                raise InvalidArgument("JSON cannot hold the zone of a time; pass a datetime")
            return name if bytes_note == "bytes" or "byte" not in name else bytes_note or None
        number = unwrap_numpy(value)
        return _describe_float(number) if isinstance(number, float) else None

    def _describe_member(self, member: Enum) -> Note | None:
        if id(member) not in self._member_notes:
            cls, note = type(member), describe_member(member)
            note.is_declared, note.is_registered = cls in self._named, classes.is_registered(cls)
            # The annotation converts the member by its value, to another enum of the same name.
            is_converted = not note.is_declared and any(
                each.__name__ == cls.__name__ for each in self._named
            )
            self._member_notes[id(member)] = None if is_converted else note
        return self._member_notes[id(member)]

    def _plan(self, cls: Any) -> _ClassPlan:
        template, is_registered = NO_NOTE, classes.is_registered(cls)
        self.has_registered |= is_registered
        if any(shape.has_text_union for shape in field_shapes(cls).values()):
            self._string_note = "str"
        if self._with_classes or is_registered or cls not in self._named:
            bases = [base for base in cls.__mro__ if classes.has_fields(base)]
            template = Note(
                names=[base.__name__ for base in bases],
                replaces=[base.__name__ for base in bases[1:] if classes.may_replace(cls, base)],
                path=classes.path_of(cls),
                is_registered=is_registered,
            )
        return _plan_fields(cls, template is not NO_NOTE, self._use.is_argument)._replace(
            template=template
        )

    def _describe_object(self, value: Any, plan: _ClassPlan, bytes_note: str) -> Note | None:
        unset: list[str] = []
        if plan.writes_bytes_as_text is not None:
            bytes_note = "utf8" if bytes_note and plan.writes_bytes_as_text else ""
            fields_set = value.model_fields_set
            if not fields_set.issuperset(plan.model_fields):
                unset = [name for name in plan.model_fields if name not in fields_set]
        fields = {}
        for name in plan.fields:
            part = self._describe(read_field(value, name), bytes_note)
            if part and (type(part) is not str or name not in plan.typed_fields):
                fields[name] = part
        if not (fields or unset or self._losses):
            return None if plan.template is NO_NOTE else plan.template
        note = replace(plan.template, fields=fields, unset=unset)
        keys = classes.json_keys(type(value))
        if fields:
            note.renamed = {name: keys[name] for name in fields if keys.get(name, name) != name}
        if self._losses:
            owner = id(value), type(value).__name__
            note.kept = [name for name in keys if Loss(*owner, name) in self._losses]
            if Loss(*owner) in self._losses:
                note.replaces = []
        return note

    def _describe_dict(self, value: dict[Any, Any], bytes_note: str) -> Note:
        parts = [self._describe(part, bytes_note) for part in dict.values(value)]
        keys = [
            None if type(key) is str else self._describe_key(key, bytes_note)
            for key in dict.keys(value)
        ]
        if not (any(parts) or any(keys)):
            return NO_NOTE
        order = order_of_keys(dict.keys(value))
        if len(order) < len(parts):  # The JSON has lost an entry, as with the keys 7 and "7".
            if any(isinstance(key, Note) and key.type for key in keys):
                raise InvalidArgument("two keys of a dict have the same text in JSON")
            return NO_NOTE
        return collect_entries(order, keys, parts)

    def _describe_key(self, key: Any, bytes_note: str) -> AnyNote:
        converter = converter_of(type(key))
        if _is_json_key(key) or (converter and not isinstance(converter.encode(key), str)):
            return Note("json", each=self._describe(key, bytes_note))
        if isinstance(key, Enum) and type(key) in self._named and is_numbered(key):
            return self._describe_member(key)
        if not converter:
            number = unwrap_numpy(key)
            if cls := next((cls for cls in (bool, int, float) if isinstance(number, cls)), None):
                return cls.__name__
        return self._describe(key, bytes_note)


@lru_cache(1024)
def _plan_fields(cls: Any, with_classes: bool, is_argument: bool) -> _ClassPlan:
    shapes = field_shapes(cls)
    typed = frozenset(
        name
        for name, shape in shapes.items()
        if not (shape.needs_notes or (shape.may_have_floats and not is_argument))
    )
    hints = field_types(cls)
    fields = tuple(
        name
        for name, shape in shapes.items()
        if name not in typed
        or (with_classes and (shape.may_have_fields or named_enums(hints[name])))
    )
    if not classes.is_model(cls):
        return _ClassPlan(fields, typed, (), None, NO_NOTE)
    is_utf8 = cls.model_config.get("ser_json_bytes", "utf8") == "utf8"
    return _ClassPlan(fields, typed, (*cls.model_fields,), is_utf8, NO_NOTE)


def _describe_float(number: float) -> str | None:
    """JSON has null in the place of infinity."""
    return ("inf" if number > 0 else "-inf") if isinf(number) else None


@lru_cache(1024)
def _scalar_name(cls: type) -> str:
    """Compares names, so that a process need not import the modules of these types."""
    bases = (base for base in cls.__mro__ if MODULE_BY_SCALAR.get(base.__name__) == base.__module__)
    return next((base.__name__ for base in bases), "bytes" if cls is memoryview else "")


def _is_json_key(key: Any) -> bool:
    return key is None or isinstance(key, tuple | frozenset)


def restores_keys(value: Any, described: Any) -> bool:
    """Whether each None or tuple that is a key in the value lies where the annotation is open."""
    if type(value) in PLAIN_TYPES:
        return True
    described = part_for(value, described)
    default = OPEN if described is OPEN else OPAQUE
    declared = {each.name: each.type for each in getattr(described, "fields", ())}
    if isinstance(value, dict):
        is_open = part_for(None, getattr(described, "key_type", default)) is OPEN
        if not is_open and any(map(_is_json_key, value)):
            return False
        other = getattr(described, "value_type", default)
        return all(restores_keys(part, declared.get(key, other)) for key, part in value.items())
    if isinstance(value, list | tuple):
        listed = dict(enumerate(getattr(described, "item_types", declared.values())))
        other = getattr(described, "item_type", default)
        return all(restores_keys(item, listed.get(n, other)) for n, item in enumerate(value))
    if attributes := getattr(value, "__attrs_attrs__", ()):
        return all(restores_keys(read_field(value, each.name), OPAQUE) for each in attributes)
    # Without an annotation, an object arrives as a dict, to which the notes of its fields do not apply.
    names = (*getattr(value, "__dataclass_fields__", ()), *getattr(value, "__struct_fields__", ()))
    return all(restores_keys(read_field(value, name), declared.get(name, OPAQUE)) for name in names)
