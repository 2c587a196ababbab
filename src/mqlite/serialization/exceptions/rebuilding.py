"""Rebuilds a stored exception, so that the same `except` clause matches.

Stored data is not trusted: rebuilding imports nothing, and runs none of the application's
constructors.
"""

from __future__ import annotations

from abc import ABCMeta
from collections.abc import Callable
from contextlib import suppress
from copy import deepcopy
from datetime import timedelta
from enum import Enum
from functools import cache
from types import BuiltinFunctionType
from typing import Any, cast

import msgspec

from mqlite.serialization.exceptions import classes, libraries, placeholders
from mqlite.serialization.exceptions.classes import COLLECTIONS, DICTS, TEXT_TYPES
from mqlite.serialization.exceptions.placeholders import StoredHeaders, UnstoredValue


def rebuild_exception(
    encoded: Any, on_unstored_use: Callable[[str], None], on_shortened: Callable[[], None]
) -> Exception | None:
    """Returns an exception of the nearest loaded class, or None if it cannot be rebuilt.

    `on_unstored_use` gets the path of the missing part, such as "error.request.headers".
    `on_shortened` reports a masked value, or a text or chain of causes that is incomplete. Handlers
    mostly log those, which is no reason to call a step again.
    """
    try:
        with placeholders.muted():
            return _Rebuilder(on_unstored_use, on_shortened).exception(encoded)
    except Exception:  # The data is malformed, or an extension's class needs its constructor.
        return None


class _Rebuilder:
    def __init__(self, on_use: Callable[[str], None], on_shortened: Callable[[], None]) -> None:
        self._report_use = on_use
        self._use_count = self._missing_class_count = 0
        self._path = "error"
        self._on_masked: Any = lambda _: None if placeholders.is_muted.get() else on_shortened()
        self._on_shortened = on_shortened
        self._find_class = cache(classes.find_class)
        self._copy_class = cache(self._new_copy_class)

    def _on_use(self, path: str) -> None:
        self._use_count += 1
        if not placeholders.is_muted.get():
            self._report_use(path)

    def _uses_placeholder(self, show: Callable[[Any], str], value: Any) -> bool:
        count = self._use_count
        with suppress(Exception):
            show(value)
        return self._use_count > count

    def exception(self, encoded: Any) -> Exception:
        cls = next(filter(None, (self._find_class(name, Exception) for name in encoded["classes"])))
        attributes = {
            name: self._part(f".{name}", value)
            for name, value in encoded["attributes"].items()
            if name == "__notes__" or not name.startswith("__")
        }
        args = tuple(self._part(f".args[{n}]", each) for n, each in enumerate(encoded["args"]))
        overrides = self._take_unwritable(cls, encoded, attributes)
        error = self._instantiate(cls, encoded, args, attributes)
        text = str(encoded["text"])
        if encoded.get("text_is_cut"):
            overrides["__str__"] = lambda _: self._on_masked("") or text
        elif classes.text_of(error) != text or self._uses_placeholder(str, error):
            overrides["__str__"] = lambda _: text
        if overrides and _can_subclass(cls):
            error = self._instantiate(_subclass(cls, overrides), encoded, args, attributes)
        elif overrides:
            self._on_shortened()
        libraries.follow_boto_classes(error, encoded["classes"][0], encoded.get("service", ""))
        libraries.replay_body(error, encoded.get("body"), self._placeholder)
        for link in encoded.keys() & {"cause", "context"}:
            try:
                linked = self._part(f".__{link}__", encoded[link], self.exception)
            except Exception:
                self._on_shortened()
                continue
            for name in (link, "context") if encoded.get("cause_is_context") else (link,):
                vars(BaseException)[f"__{name}__"].__set__(error, linked)
        return error

    def _take_unwritable(
        self, cls: Any, encoded: Any, attributes: dict[str, Any]
    ) -> dict[str, Any]:
        """Removes and returns the attributes that only a subclass can supply."""
        if classes.has_base(cls, libraries.PSYCOPG2_ERROR):
            values = {name: attributes.pop(name) for name in classes.slots_of(cls)}
            return values | {"diag": self._value(encoded["native"])}
        if issubclass(cls, UnicodeDecodeError | UnicodeEncodeError | UnicodeTranslateError):
            # The interpreter reads `object` without checking its type.
            expected = bytes if issubclass(cls, UnicodeDecodeError) else str
            if type(attributes.get("object")) is not expected:
                return {"object": attributes.pop("object", self._placeholder({}))}
        return {}

    def _instantiate(
        self, cls: Any, encoded: Any, args: tuple[Any, ...], attributes: dict[str, Any]
    ) -> Exception:
        error: Any
        if issubclass(cls, BaseExceptionGroup):
            message, members = encoded["group"]
            group_class: Any = BaseExceptionGroup
            members = [
                self._part(f".exceptions[{n}]", each, self.exception)
                for n, each in enumerate(members)
            ]
            error = group_class.__new__(cls, message, members)
        elif classes.has_base(cls, libraries.PYDANTIC_ERROR):
            error = libraries.new_pydantic_error(cls, self._part(".errors()", encoded["native"]))
        else:
            base, psycopg2_error = cls, libraries.PSYCOPG2_ERROR
            while base.__module__ != "builtins" and classes.name_of(base) != psycopg2_error:
                base = base.__base__
            error = base.__new__(cls)
            vars(BaseException)["args"].__set__(error, args)
        _set_attributes(error, attributes)
        return cast(Exception, error)

    def _part(self, suffix: str, encoded: Any, build: Callable[[Any], Any] | None = None) -> Any:
        outer, self._path = self._path, self._path + suffix[:80]
        try:
            return (build or self._value)(encoded)
        finally:
            self._path = outer

    def _value(self, encoded: Any) -> Any:
        match encoded:
            case ["json", value]:
                return deepcopy(value)  # The handler may change it, and the record be saved again.
            case ["seconds", seconds]:
                return timedelta(seconds=seconds)
            case ["tuple", items]:
                return tuple(deepcopy(items))
            case ["ascii", text]:
                return text.encode()
            case ["constant", name] if (constant := classes.find_constant(name)) is not None:
                return constant
            case ["error", nested]:
                with suppress(Exception):
                    return self.exception(nested)
            case ["enum", [name, member]] if (cls := self._find_class(name, Enum)) is not None:
                if member in cls.__members__:
                    return cls.__members__[member]
            case [tag, text] if tag in TEXT_TYPES:
                return msgspec.convert(text, TEXT_TYPES[tag])
            case ["unstored", dict(known)]:
                with suppress(Exception):
                    return self._object(known["_parts"], known)
                return self._placeholder(known)
        return self._placeholder({})

    def _placeholder(
        self, known: dict[str, Any], cls: type[UnstoredValue] = UnstoredValue
    ) -> UnstoredValue:
        masking = {"_on_masked": self._on_masked} if known.get("_is_masked") else {}
        return cls(self._on_use, known | masking, self._path)

    def _object(self, parts: Any, known: dict[str, Any]) -> Any:
        cls = self._find_class(parts["class"])
        if "headers" in parts:
            headers = [(name, self._part(f"[{name!r}]", value)) for name, value in parts["headers"]]
            return self._placeholder(known | {"_class": cls, "_headers": headers}, StoredHeaders)
        if "error_fields" in parts:
            read_field = self._value(parts["error_fields"]).get
            return self._placeholder({"_class": cls, "_is_true": True, "error_field": read_field})
        self._missing_class_count += cls is None
        missing_before = self._missing_class_count
        attributes = {
            name: self._part(f".{name}", each) for name, each in parts.get("attributes", {}).items()
        }
        fields = attributes.get(parts.get("fields"))
        fields = fields if type(fields) is dict else {}
        public = {name: each for name, each in (fields | attributes).items() if name[:1] != "_"}
        placeholder = self._placeholder(public | known | {"_fields": fields.keys() & public})
        if cls is None or (cls := self._copy_class(cls, known.get("_repr"))) is None:
            return placeholder
        base, content = classes.native_base(cls), parts["content"]
        if base in COLLECTIONS or base in DICTS:
            items, content = content, []
            for each in items:
                has_key = base in DICTS and len(content) % 2 and type(content[-1]) is str
                content.append(self._part(f"[{content[-1]!r}]" if has_key else "[...]", each))
        elif base in (bytes, bytearray):
            content = content.encode("latin-1")
        value = _new_object(cls, content, attributes)
        # Logging the error, or a part with an object of a class not yet imported, needs no new call.
        shows: dict[str, Any] = {}
        if known.keys() & {"_repr", "_is_masked"} and self._uses_placeholder(repr, value):
            shows["__repr__"] = lambda _: repr(placeholder)
        if self._missing_class_count > missing_before and self._uses_placeholder(str, value):
            text = known.get("_repr", placeholders.NOT_STORED)
            shows["__str__"] = lambda _: self._on_masked("") or text
        if not shows:
            return value
        cls = _disguised_subclass(cls, shows)
        return _new_object(cls, content, attributes) if cls else placeholder

    def _new_copy_class(self, cls: Any, text: str | None) -> Any:
        """Returns the class for a copy of one of its instances, or None if there can be no copy."""
        if not classes.is_plain(cls):
            return None
        if cls.__eq__ is not object.__eq__:
            return cls
        # These objects are compared by identity, so a copy cannot tell whether it equals another.
        unstored: Any = self._placeholder({})
        overrides = {
            "__eq__": lambda copy, other: (
                copy is other or (unstored() if isinstance(other, cls) else NotImplemented)
            ),
            "__hash__": lambda _: unstored(),
        }
        if text and cls.__repr__ is object.__repr__:  # It shows the original's address.
            overrides["__repr__"] = lambda _: text
        return _disguised_subclass(cls, overrides)


def _new_object(cls: Any, content: Any, attributes: dict[str, Any]) -> Any:
    base = classes.native_base(cls)
    value = base.__new__(cls) if content is None else base.__new__(cls, content)
    if base in DICTS:
        for key, each in zip(content[::2], content[1::2], strict=True):
            base.__setitem__(value, key, each)
    elif base in (list, set, bytearray):
        base.__init__(value, content)
    _set_attributes(value, attributes)
    return value


def _disguised_subclass(cls: Any, overrides: dict[str, Any]) -> Any:
    """Returns a subclass whose instances report the original as their `__class__`, or None."""
    if not _can_subclass(cls) or type(cls) not in (type, ABCMeta):
        return None
    original = vars(cls).get("__class__", cls)
    return _subclass(cls, overrides | {"__class__": original, "__slots__": ()})


def _can_subclass(cls: type) -> bool:
    """Whether no code of the application would notice a subclass."""
    hook = cls.__init_subclass__
    return isinstance(hook, BuiltinFunctionType) or hook.__module__ == "typing"


def _subclass(cls: type, overrides: dict[str, Any]) -> Any:
    names = {"__module__": cls.__module__, "__qualname__": cls.__qualname__}
    metaclass: Any = ABCMeta if isinstance(cls, ABCMeta) else type
    namespace = overrides | names | {"_mqlite_rebuilt": True}
    return metaclass.__new__(type(cls), cls.__name__, (cls,), namespace)


def _set_attributes(value: Any, attributes: dict[str, Any]) -> None:
    slots = classes.slots_of(type(value))
    for name, each in attributes.items():
        if name in slots:
            slots[name].__set__(value, each)
        else:
            object.__getattribute__(value, "__dict__")[name] = each
