"""Converts an exception, with the plain objects in it, to JSON of a bounded size.

Each value becomes a pair `[tag, data]`, which `rebuilding.py` reads. Jobs store these pairs, so a
tag must keep its meaning. A worker rebuilds a pair with an unknown tag as a placeholder.

| Tag        | Value                                       | Data                                 |
|------------|---------------------------------------------|--------------------------------------|
| "json"     | None, a bool, str, int or finite float      | the value                            |
| "json"     | a list of "json" values                     | the list                             |
| "json"     | a dict of "json" values, with str keys      | the dict                             |
| "tuple"    | a tuple of "json" values                    | its items as a list                  |
| "seconds"  | a timedelta                                 | its length in seconds                |
| "ascii"    | ASCII bytes within a set or plain object    | the bytes as text                    |
| "bytes"    | any other bytes                             | Base64 text                          |
| "date"     | a date; likewise "time" and "datetime"      | ISO 8601 text                        |
| "Decimal"  | a Decimal; likewise "UUID"                  | its text                             |
| "enum"     | a member of an Enum                         | `["module:Class", member's name]`    |
| "constant" | a module's constant, compared by identity   | `"module:NAME"`                      |
| "error"    | an exception                                | a dict, as `encode_exception` builds |
| "unstored" | anything else, or a secret or too large one | a dict of what is known about it     |

Only "enum" and "error" also apply to subclasses of the types in their rows. A value that its text
would not restore exactly, such as a datetime in a named time zone, is "unstored".

Despite its name, an "unstored" value can often be rebuilt. Its dict may have these keys:

- `_parts`: the class, content and attributes from which the value is rebuilt. Sets, plain objects,
  and containers with values other than "json" are stored in this way.
- `_repr`, `_is_true` and `status_code`: what a placeholder returns for `repr`, `bool` and that
  attribute.
- `_is_masked`: the value or its `repr` was withheld. Logging the placeholder is then no reason to
  call the step again.
- `_url`: a withheld URL, without its query.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import timedelta
from enum import Enum
from functools import cache
from types import FunctionType
from typing import Any, Final, NamedTuple

import msgspec

from mqlite.serialization.exceptions import classes, credentials, libraries
from mqlite.serialization.exceptions.classes import COLLECTIONS, DICTS, TEXT_TYPES, name_of
from mqlite.serialization.exceptions.placeholders import NOT_STORED, UnstoredValue, muted

_MAX_BYTES: Final = 60_000
_MAX_NESTING: Final = 20
_MAX_VALUES: Final = 30_000
_BYTES_PER_OBJECT: Final = 80


class _Budget(NamedTuple):
    value_bytes: int
    object_bytes: int
    has_objects_in_causes: bool
    exception_depth: int


_BUDGETS: Final = (
    _Budget(50_000, 50_000, True, 8),
    _Budget(50_000, 50_000, False, 4),
    _Budget(50_000, 10_000, False, 4),
    _Budget(50_000, 0, False, 4),
    _Budget(4000, 4000, False, 3),
    _Budget(4000, 0, False, 3),
    _Budget(200, 0, False, 2),
)
"""They are tried in turn until the JSON fits."""


def encode_exception(error: BaseException, is_own: Callable[[type], bool]) -> dict[str, Any]:
    """Returns the exception as JSON values, or an empty dict if it is too large. `is_own` says
    whether a class is the application's, and not a library's."""
    for budget in _BUDGETS:
        with suppress(Exception), muted():  # Reading an attribute can run the application's code.
            encoder = _Encoder(budget, type(error).__module__, is_own)
            encoded = encoder.exception(error, _Place(budget.exception_depth, budget.object_bytes))
            if (room := _MAX_BYTES - len(msgspec.json.encode(encoded))) >= 0:
                libraries.record_body_when_read(error, encoded, room)
                return encoded
    return {}


class _Place(NamedTuple):
    """Where in an exception a value is."""

    depth: int
    """How many more exceptions may be nested."""
    object_bytes: int
    parents: tuple[int, ...] = ()
    shown: str = ""
    """The texts of the enclosing exceptions. Withholding what they show would protect nothing."""
    name: Any = ""
    is_secret: bool = False
    is_in_object: bool = False
    keeps_query: bool = False
    """A library's error holds the URL of its request, whose query may have a secret of any name."""


class _Encoder:
    def __init__(self, budget: _Budget, module: str, is_own: Callable[[type], bool]) -> None:
        self._module = module
        self._is_own = is_own
        self._has_objects_in_causes = budget.has_objects_in_causes
        self._max_bytes = self._room = budget.value_bytes
        """About how many bytes the current argument or attribute may still take."""
        self._values_left = _MAX_VALUES
        self._is_plain: Callable[[Any], bool] = cache(classes.is_plain)

    def exception(self, error: BaseException, outer: _Place) -> dict[str, Any]:
        whole_text = classes.text_of(error)
        text = whole_text[: self._max_bytes].encode(errors="replace").decode()
        attributes = _attributes_of(error)
        secrets = {
            n for n in attributes if credentials.is_secret_field(n, attributes, of_error=True)
        }
        bodies = [
            value
            for name, value in attributes.items()
            if name.endswith("body") and type(value) is str and len(value) < self._max_bytes
        ]
        shown = "\n".join([outer.shown, text, *bodies])
        place = _Place(outer.depth - 1, outer.object_bytes, outer.parents, shown)
        has_own_repr = type(error).__repr__ is not BaseException.__repr__
        secret_ids = {id(attributes[name]) for name in secrets}
        own_ids = {*map(id, attributes.values())} if self._is_own(type(error)) else ()

        def field(value: Any, name: str = "", *, with_repr: bool = True) -> list[Any]:
            is_secret = name in secrets if name else id(value) in secret_ids
            inner = place._replace(name=name, is_secret=is_secret, keeps_query=id(value) in own_ids)
            return self._field(value, inner, with_repr)

        encoded: dict[str, Any] = {
            "classes": [name_of(cls) for cls in type(error).__mro__ if issubclass(cls, Exception)],
            "text": text,
            "args": [field(value) for value in error.args],
            "attributes": {
                name: field(value, name, with_repr=has_own_repr)
                for name, value in attributes.items()
            },
        }
        if text != whole_text:
            encoded["text_is_cut"] = True
        if service := libraries.boto_service_of(type(error)):
            encoded["service"] = service
        if (state := libraries.native_state_of(error)) is not None:
            encoded["native"] = field(state, with_repr=False)
        if isinstance(error, BaseExceptionGroup):
            members = [self.exception(each, place) for each in error.exceptions]
            encoded["group"] = [error.message, members]
        link = "cause" if error.__suppress_context__ else "context"
        if isinstance(linked := getattr(error, f"__{link}__"), Exception):
            if not self._has_objects_in_causes:
                place = place._replace(object_bytes=0)
            encoded[link] = self.exception(linked, place) if place.depth > 0 else None
            encoded["cause_is_context"] = error.__cause__ is error.__context__
        return encoded

    def _field(self, value: Any, place: _Place, with_repr: bool) -> list[Any]:
        """Encodes an argument or attribute of an exception. `with_repr` says that the exception's
        `repr` may show the value, so that logging it needs no new call."""
        outer_room, self._room = self._room, self._max_bytes
        if not place.parents:  # One huge value must leave something for the others.
            self._values_left = max(self._values_left, _MAX_VALUES // 100)
        tag, data = self._value(value, place)
        self._room = outer_room
        if tag == "unstored" and not (place.is_secret or issubclass(type(value), UnstoredValue)):
            with suppress(Exception):
                if isinstance(status_code := value.status_code, int):
                    data |= {"status_code": int(status_code), "_is_true": bool(value)}
            if (with_repr and not (type(value) is str and data)) or "status_code" in data:
                data |= self._known_repr(value, place)
        return [tag, data]

    def _known_repr(self, value: Any, place: _Place) -> dict[str, Any]:
        with suppress(Exception):
            text = repr(value).encode().decode()
            is_usable = len(text) <= self._max_bytes // 10 and NOT_STORED not in text
            if is_usable and (text in place.shown or not credentials.is_revealing_repr(text)):
                return {"_repr": text}
        return {"_is_masked": True}

    def _value(self, value: Any, place: _Place) -> list[Any]:
        self._values_left -= 1
        if value is None or type(value) is bool:  # No placeholder could pass an `is` test.
            return ["json", value]
        room = self._room
        # One turn of a cycle is kept, because Django's errors read a list that contains themselves.
        is_cycle = place.parents.count(id(value)) > 1
        is_in_reach = len(place.parents) <= _MAX_NESTING and not is_cycle
        if is_in_reach and self._values_left > 0 and not issubclass(type(value), UnstoredValue):
            with suppress(Exception):
                return self._tagged(value, place._replace(parents=(*place.parents, id(value))))
        self._room = room - _BYTES_PER_OBJECT
        return ["unstored", {}]

    def _spend(self, size: int) -> None:
        self._room -= size
        if self._room < 0 or self._values_left < 0:
            raise OverflowError

    def _tagged(self, value: Any, place: _Place) -> list[Any]:
        """Returns a value's tag and data, as the module's docstring lists them. Raises an exception
        if the value cannot be stored."""
        cls = type(value)
        if issubclass(cls, Exception):
            return ["error", self.exception(value, place)] if place.depth > 0 else ["unstored", {}]
        if issubclass(cls, Enum):
            return ["enum", [name_of(cls), value.name]]
        if issubclass(cls, (str, bytes, bytearray, *COLLECTIONS, *DICTS)):
            self._spend(len(value))
        if credentials.is_request_headers(value):
            place = place._replace(is_secret=True)
        if cls in (list, tuple, dict):
            return self._container(value, place)
        if libraries.is_lazy_text(cls):
            return self._tagged(str(value), place)
        if place.keeps_query and cls not in (str, *COLLECTIONS, *DICTS) and not self._is_own(cls):
            place = place._replace(keeps_query=False)
        if _is_withheld(value, place):
            # Handlers log an error's own URL, which is no reason to call the step again.
            is_own_text = cls is str and not (place.is_secret or place.is_in_object)
            url = is_own_text and credentials.url_without_query(value)
            return ["unstored", {"_is_masked": True} | ({"_url": url} if url else {})]
        if cls in (str, int) or (cls is float and math.isfinite(value)):
            self._spend(len(msgspec.json.encode(value)) - (len(value) if cls is str else 0))
            return ["json", value]
        if cls is timedelta:  # The worker reads the delay of a `Retry` or `Snooze`.
            return ["seconds", value.total_seconds()]
        if cls is bytes and place.is_in_object and value.isascii():
            return ["ascii", value.decode()]
        if cls in TEXT_TYPES.values():
            text = msgspec.to_builtins(value)
            self._spend(len(text) - (len(value) if cls is bytes else 0))
            # The text of a datetime lacks the name of its time zone.
            is_exact = repr(msgspec.convert(text, cls)) == repr(value)
            return [cls.__name__, text] if is_exact else ["unstored", {}]
        if constant := classes.name_of_constant(value, self._module):
            return ["constant", constant]
        self._room = min(self._room, place.object_bytes)
        self._spend(_BYTES_PER_OBJECT)
        return ["unstored", self._object(value, place._replace(is_in_object=True))]

    def _container(self, value: Any, place: _Place) -> list[Any]:
        content = self._content(value, type(value), place)
        if all(tag == "json" for tag, _ in content):
            items = [data for _, data in content]
            if type(value) is not dict:
                return ["json" if type(value) is list else "tuple", items]
            if all(type(key) is str for key in value):
                return ["json", dict(zip(items[::2], items[1::2], strict=True))]
        self._room = min(self._room, place.object_bytes)
        self._spend(_BYTES_PER_OBJECT + len('["json",]') * len(content))
        return ["unstored", {"_parts": {"class": name_of(type(value)), "content": content}}]

    def _object(self, value: Any, place: _Place) -> dict[str, Any]:
        cls = type(value)
        parts: dict[str, Any] = {"class": name_of(cls)}
        if credentials.is_service_name(place.name):
            return {}
        if fields := libraries.postgres_fields_of(value):
            return {"_parts": parts | {"error_fields": self._value(fields, place)}}
        if _needs_headers_placeholder(value):
            parts["headers"] = [
                [str(name), self._member(each, name, (), place)] for name, each in value.items()
            ]
            return {"_parts": parts, "_is_true": bool(value), **self._known_repr(value, place)}
        if not self._is_plain(cls):
            return {}
        attributes = _attributes_of(value)
        parts["content"] = self._content(value, classes.native_base(cls), place)
        parts["attributes"] = {
            name: self._member(each, name, attributes, place) for name, each in attributes.items()
        }
        for name, each in attributes.items():
            is_marker = type(each) is object or issubclass(type(each), type | FunctionType)
            if is_marker and name[:1] != "_" and parts["attributes"][name][0] == "unstored":
                # A handler tests such a value with `is`, which its placeholder would not notice.
                # So the owner becomes the placeholder, and notices that the attribute is read.
                del parts["attributes"][name]
                parts["class"] = ""
            elif _serves_as_fields(each, value):
                parts["fields"] = name
        is_always_true = not (hasattr(cls, "__bool__") or hasattr(cls, "__len__"))
        return {"_parts": parts} | ({"_is_true": True} if is_always_true else {})

    def _content(self, value: Any, base: Any, place: _Place) -> Any:
        """Encodes what the builtin base class holds. A dict's keys and values alternate."""
        if base in DICTS:
            content = []
            for key, each in base.items(value):
                content.append(self._value(key, place._replace(is_secret=False)))
                content.append(self._member(each, key, base.keys(value), place))
            return content
        if base in COLLECTIONS:
            items = [*base.__iter__(value)]
            names = getattr(type(value), "_fields", None) or [place.name] * len(items)
            if type(value) is tuple and len(items) == 2 and len(place.parents) > 1:
                names = ["", items[0]]  # This may be a header's name and value.
            siblings = {name for name in names if type(name) is str}
            return [
                self._member(each, name, siblings, place)
                for each, name in zip(items, names, strict=True)
            ]
        if base in (bytes, bytearray):
            return base.decode(value, "latin-1")
        if base in (int, float):
            return base.__repr__(value)
        return str.encode(value).decode() if base is str else None

    def _member(self, value: Any, name: Any, siblings: Any, place: _Place) -> list[Any]:
        self._spend(0)
        name = name if issubclass(type(name), str | bytes) else ""
        is_secret = (
            place.is_secret
            or credentials.is_secret_field(name, siblings)
            or (name == "headers" and place.name == "request")
        )
        return self._value(value, place._replace(name=name, is_secret=is_secret))


def _is_withheld(value: Any, place: _Place) -> bool:
    cls = type(value)
    if issubclass(cls, bytes | bytearray):
        text = value.decode("latin-1")
    elif issubclass(cls, (str, int, float, *TEXT_TYPES.values())) or cls.__name__.upper() == "URL":
        text = str(value)
    elif issubclass(cls, tuple) and hasattr(cls, "geturl"):
        text = value.geturl()
    else:
        return place.is_secret or hasattr(cls, "get_secret_value")
    is_secret = place.is_secret or credentials.is_secret_text(text, allow_query=place.keeps_query)
    return is_secret and text not in place.shown and repr(value) not in place.shown


def _serves_as_fields(data: Any, owner: Any) -> bool:
    """Whether the owner returns each entry of this dict both as an item and as an attribute."""
    with suppress(Exception):
        if type(data) is dict and data and hasattr(type(owner), "__getattr__"):
            return all(owner[key] is each is getattr(owner, key) for key, each in data.items())
    return False


def _needs_headers_placeholder(value: Any) -> bool:
    """Whether these are headers whose own class cannot be rebuilt, or would read a withheld one."""
    cls = type(value)
    if not issubclass(cls, Mapping) or not any(
        word in cls.__name__ for word in ("Header", "CIMulti", "CaseInsensitive")
    ):
        return False
    has_secret = any(
        credentials.is_secret_name(name) or credentials.is_secret_text(str(each))
        for name, each in value.items()
    )
    if not has_secret and classes.is_plain(cls):
        return False
    first_values = {name.lower(): each for name, each in reversed([*value.items()])}
    if any(value[name.upper()] != each for name, each in first_values.items()):
        raise ValueError("the placeholder would look up other values")
    return True


def _attributes_of(value: Any) -> dict[str, Any]:
    attributes = {}
    with suppress(AttributeError):
        attributes.update(object.__getattribute__(value, "__dict__"))
    for name, slot in classes.slots_of(type(value)).items():
        with suppress(AttributeError):
            each = slot.__get__(value)
            # An OSError's text depends on whether its slots were ever set.
            if each is not None or slot.__objclass__.__module__ != "builtins":
                attributes[name] = each
    return libraries.without_caches(type(value), attributes)
