"""Writes a value so that it arrives as it was sent, and reads it.

The writer reads its own JSON back as a trial. If the copy differs from the value, the writer tries
again with notes on the classes of all objects, and then with pydantic's serializers. Last, it notes
the fields that their classes change on reading. It reports what still differs.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection
from contextlib import suppress
from enum import Enum
from functools import cached_property, lru_cache, reduce
from operator import or_
from types import GenericAlias, UnionType
from typing import Any, Final, Union, get_args, get_origin

import msgspec

from mqlite.errors import InvalidArgument
from mqlite.serialization import classes, enum_members, tagged_unions
from mqlite.serialization.decoders import make_annotation_decoder, spelling_of
from mqlite.serialization.differences import Loss, find_losses
from mqlite.serialization.encoders import to_json
from mqlite.serialization.note_reader import NoteReader, Pending
from mqlite.serialization.note_writer import NoteWriter, restores_keys
from mqlite.serialization.pydantic_models import may_change_values
from mqlite.serialization.registered_types import converter_of, converters
from mqlite.serialization.secret_values import refuse_masked
from mqlite.serialization.shapes import classes_at, named_enums, shape_of
from mqlite.serialization.type_notes import (
    PLAIN_TYPES,
    AnyNote,
    Note,
    UnknownClass,
    Use,
    decode_notes,
)
from mqlite.types.jobs import OutJob, PreparedJob

UNREAD: Final[Any] = object()
_UNDECODABLE: Final = (InvalidArgument, NameError, TypeError)


class Written(msgspec.Struct):
    """A value as it will be stored."""

    data: bytes
    note: AnyNote = None
    copy: Any = UNREAD
    """What a reader with the same annotation gets, if the writer has tried that."""
    error: Exception | None = None
    """Why such a reader would refuse the value."""
    is_equal: bool = False
    losses: Collection[Loss] = ()
    """What will not arrive as it was."""

    @property
    def has_lost_class(self) -> bool:
        return any(not each.field for each in self.losses)


class ValueCodec:
    """Writes and reads the values of one annotation."""

    def __init__(self, annotation: Any, *, may_import: bool = True) -> None:
        """`may_import` is that of `make_annotation_decoder`."""
        self.annotation = annotation
        self.decode = make_annotation_decoder(annotation, may_import=may_import)
        self.shape = shape_of(annotation)
        types = classes.named_types(annotation)
        self.classes = _classes_with_fields(types)
        self.enums = named_enums(annotation)
        self._named = frozenset((*self.classes, *self.enums))
        self.has_unclear_union = any(map(_is_unclear_union, types))
        # A deploy can reorder a union or renumber an enum, so a trial today proves too little.
        self._always_needs_notes = self.has_unclear_union or any(
            any(map(enum_members.is_numbered, cls)) for cls in self.enums
        )
        self._trusts_equality = all(map(classes.compares_all_fields, self.classes))
        self._has_validators = bool(self.classes) or self.shape.hides_losses

    # Writing

    def encode(self, value: Any, field: str) -> bytes:
        """Returns the value's JSON. Raises InvalidArgument."""
        try:
            return to_json(value, field)
        except InvalidArgument:
            if self.shape.takes_any_key:
                with suppress(InvalidArgument):
                    # Encoding refuses a value that contains itself, so it precedes `restores_keys`.
                    data = to_json(value, field, any_keys=True)
                    if restores_keys(value, self.shape.type):
                        return data
            if (dumped := self._dump(value)) is not None:
                return dumped
            raise

    def _dump(self, value: Any) -> bytes | None:
        """Lets pydantic write a type that it also reads, and that may have its own serializer."""
        if self.shape.hides_losses:
            with suppress(Exception):  # Serializers are the application's code.
                data = self._adapter.dump_json(value, by_alias=True, warnings="error")
                return refuse_masked(value, data, lambda: self._adapter.dump_python(value))
        return None

    @cached_property
    def _adapter(self) -> Any:
        return sys.modules["pydantic"].TypeAdapter(self.annotation)

    def write(self, value: Any, data: bytes, use: Use, plain: Any = UNREAD) -> Written:
        """Finds the notes for a value whose JSON is `data`, and decodes to `plain`. Raises
        InvalidArgument."""
        if plain is not UNREAD and (
            (type(value) in PLAIN_TYPES and plain == value and not self.shape.has_text_union)
            or (
                not self._always_needs_notes
                and _is_equal(plain, value)
                and not (converters and _has_converted_part(value))
            )
        ):
            is_named_member = isinstance(value, Enum) and (use.is_typed_later or self.enums)
            if not is_named_member:
                return Written(data)
        is_untyped = self.annotation is Any and plain is not UNREAD
        is_member = isinstance(value, Enum) and not use.is_argument
        if not (is_untyped or is_member or self.shape.hides_losses or self._always_needs_notes):
            written = self._try(Written(data), use, plain)
            written.is_equal = _is_equal(written.copy, value)
            if (
                written.is_equal
                and self._trusts_equality
                and not (converters and _has_converted_part(value))
            ):
                return written
        writer = self._new_writer(use, with_classes=self.has_unclear_union)
        written = Written(data, writer.describe(value))
        found = writer.plan_by_class.keys()
        if not (use.is_from_sender or use.is_typed_later):
            self._refuse_prepared_calls(found)
        # Without an annotation, objects arrive as dicts, unless a later reader names their classes.
        may_change = use.is_typed_later and not all(map(_is_passive, found))
        if is_untyped and not (writer.has_registered or may_change):
            return written
        self._try(written, use, plain, found)
        written.is_equal = _is_equal(written.copy, value)
        if written.is_equal and all(map(classes.compares_all_fields, found)):
            return written
        if not (found or writer.has_registered or self.shape.hides_losses):
            return written
        return self._write_with_classes(value, written, use)

    def _new_writer(
        self, use: Use, *, with_classes: bool, losses: Collection[Loss] = ()
    ) -> NoteWriter:
        return NoteWriter(
            use,
            self._named,
            with_classes=with_classes,
            with_strings=self.shape.has_text_union,
            losses=losses,
        )

    def _write_with_classes(self, value: Any, first: Written, use: Use) -> Written:
        writer = self._new_writer(use, with_classes=True)
        note, found = writer.describe(value), writer.plan_by_class.keys()
        tried: list[tuple[Written, set[Loss]]] = []
        for encode in (lambda _: first.data, self._dump):
            if (data := encode(value)) is None or (tried and data == first.data):
                continue
            is_first = (data, note) == (first.data, first.note)
            written = first if is_first else self._try(Written(data, note), use, UNREAD, found)
            if written.error is None:
                if not (losses := self._find_losses(value, written)):
                    return written
                tried.append((written, losses))
        if not tried:
            return first
        best, losses = min(tried, key=lambda each: len(each[1]))
        written, left = self._write_with_losses(value, best, use, losses)
        if useless := {each for each in losses & left if each.field}:
            written, left = self._write_with_losses(value, best, use, losses - useless)
        written.losses = left
        return written

    def _write_with_losses(
        self, value: Any, best: Written, use: Use, losses: set[Loss]
    ) -> tuple[Written, set[Loss]]:
        """Notes the losses, and returns those that remain."""
        writer = self._new_writer(use, with_classes=True, losses=losses)
        written = Written(best.data, writer.describe(value))
        if self._try(written, use, UNREAD, writer.plan_by_class).error:
            written = best
        return written, self._find_losses(value, written)

    def _find_losses(self, value: Any, written: Written) -> set[Loss]:
        with suppress(RecursionError):  # A model's serializer may leave out its parent.
            return {*find_losses(value, written.copy, self.classes)}
        return set()

    def _try(self, written: Written, use: Use, plain: Any, found: Collection[type] = ()) -> Written:
        """Reads the value as a trial, and sets its `copy` or its `error`."""
        try:
            written.copy = self._read(written.data, plain, written.note, use, found)
        except Exception as error:  # Validators are the application's code, and can raise anything.
            written.error = error
        return written

    def _refuse_prepared_calls(self, found: Collection[type]) -> None:
        if any(issubclass(cls, PreparedJob) for cls in found) and not any(
            issubclass(cls, OutJob) for cls in self.classes
        ):
            raise InvalidArgument(
                "the result has a prepared call, which would never run; enqueue it, or pass it to"
                " gather"
            )

    # Reading

    def read(self, plain: Any, notes: str, use: Use) -> Any:
        """Converts plain JSON data. Raises the decoder's errors, and UnknownClass."""
        if self.annotation is Any and not notes:
            return plain
        return self.read_json(msgspec.json.encode(plain), decode_notes(notes), use, plain)

    def read_json(self, data: bytes, note: AnyNote, use: Use, plain: Any = UNREAD) -> Any:
        if isinstance(note, Note) and note.members and use.with_members and not self.enums:
            raise UnknownClass("has a member of an enum; name that enum in its task's return type")
        return self._read(data, plain, note, use, None)

    def renumber(self, plain: Any, notes: str) -> Any:
        """Returns plain JSON data in which the annotation's enums have their current numbers."""
        return enum_members.renumber(plain, decode_notes(notes), self.enums)[0]

    def _read(
        self, data: bytes, plain: Any, note: AnyNote, use: Use, in_trial: Collection[type] | None
    ) -> Any:
        """In a trial, `in_trial` has the classes of the value's objects."""
        if note is None and not self.shape.may_have_sets:
            return self.decode(data)
        place = self.shape.type
        reader = NoteReader(
            use,
            has_validators=self._has_validators,
            is_trial=in_trial is not None,
            open_classes=in_trial if in_trial and use.is_typed_later else (),
        )
        if note is None:
            return reader.restore(self.decode(data), place, None, None)
        if plain is UNREAD:
            plain = msgspec.json.decode(data)
        if self.annotation is Any:
            return reader.restore(plain, place, note, plain)
        if self.enums and isinstance(note, Note):
            cls = note.member and enum_members.find_named_enum(self.enums, note)
            if cls in classes_at(place):
                return enum_members.find_member(cls, note, plain)
            renumbered, note = enum_members.renumber(plain, note, self.enums)
            if renumbered is not plain:
                plain, data = renumbered, msgspec.json.encode(renumbered)
        try:
            decoded = self.decode(data)
        except Exception:
            # A base class may be abstract, or forbid the fields of its subclasses. The validator
            # of another class in a union may raise anything.
            with suppress(ValueError, UnknownClass, *_UNDECODABLE):
                if self.classes:
                    return reader.restore(self._decode_pending(data), place, note, plain)
            raise
        return reader.restore(decoded, place, note, plain)

    @cached_property
    def _decode_pending(self) -> Callable[[bytes], Any]:
        return make_annotation_decoder(_with_pending_classes(self.annotation))


def codec_of(annotation: Any, *, may_import: bool = True) -> ValueCodec:
    """Raises InvalidArgument, NameError or TypeError if JSON cannot be decoded to this type."""
    try:
        hash(annotation)
    except TypeError:  # An annotation need not be hashable.
        return ValueCodec(annotation, may_import=may_import)
    return _cached_codec(annotation, may_import, spelling_of(annotation))


@lru_cache(1024)
def _cached_codec(annotation: Any, may_import: bool, spelling: str) -> ValueCodec:
    return ValueCodec(annotation, may_import=may_import)


def codec_of_result(get_annotation: Callable[[bool], Any]) -> ValueCodec:
    """A return type is written for type checkers, so this never raises. `get_annotation` takes
    whether to include the metadata of `Annotated`, which may say how to encode a class."""
    annotation = get_annotation(False)
    if annotation is Any:
        return UNTYPED
    # Other types that msgspec refuses, such as `list[int | Decimal]`, need only type notes.
    has_classes = bool(_classes_with_fields(classes.named_types(annotation)))
    with suppress(*_UNDECODABLE):
        return codec_of(annotation, may_import=has_classes)
    with suppress(*_UNDECODABLE):
        return codec_of(get_annotation(True), may_import=False)
    return UNTYPED


def _is_equal(copy: Any, value: Any) -> bool:
    try:
        return bool(copy == value)
    except Exception:  # A class may refuse the comparison.
        return False


def _has_converted_part(value: Any) -> bool:
    """Whether the value has an object of a registered type, which may equal its JSON."""
    parts: list[Any] = []
    msgspec.json.encode(value, enc_hook=lambda part: parts.append(part) or "")  # type: ignore[func-returns-value]
    return any(converter_of(type(each)) for each in parts)


@lru_cache(1024)
def _is_passive(cls: Any) -> bool:
    """Whether a class needs no trial, because it has no base to arrive as, and runs no code."""
    bases = (base for base in cls.__mro__[1:] if base not in msgspec.Struct.__mro__)
    has_base = any(classes.has_fields(base) and classes.json_keys(base) for base in bases)
    if has_base or hasattr(cls, "__attrs_attrs__") or hasattr(cls, "__post_init__"):
        return False
    schema = getattr(cls, "__pydantic_core_schema__", None)
    return schema is None or not may_change_values(schema)


def _classes_with_fields(types: list[Any]) -> list[type]:
    found = (each for each in types if isinstance(each, type) and get_origin(each) is None)
    return [cls for cls in found if classes.has_fields(cls) and not issubclass(cls, Enum)]


def _is_unclear_union(annotation: Any) -> bool:
    """Whether JSON may not show which class, enum or scalar of a union a value has."""
    if get_origin(annotation) not in (Union, UnionType):
        return False
    if shape_of(annotation).has_text_union:
        return True
    members = [each for each in tagged_unions.union_members(annotation) if each is not type(None)]
    if any(isinstance(each, type) and issubclass(each, Enum) for each in members):
        return len(members) > 1
    objects = _classes_with_fields([get_origin(each) or each for each in members])
    with suppress(NameError):
        return len(objects) > 1 and not tagged_unions.find_tag(objects)
    return True


def _with_pending_classes(annotation: Any) -> Any:
    members = tagged_unions.union_members(annotation)
    if len(members) > 1:
        return reduce(or_, map(_with_pending_classes, members))
    [member] = members
    origin = get_origin(member)
    if _classes_with_fields([origin or member]):
        return Pending
    if isinstance(origin, type):
        return GenericAlias(origin, (*map(_with_pending_classes, get_args(member)),))
    return member


UNTYPED: Final = ValueCodec(Any)
