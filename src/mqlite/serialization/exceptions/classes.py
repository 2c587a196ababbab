"""Finds loaded classes by name, and says which of them keep all their state in attributes."""

from __future__ import annotations

import sys
import types
from collections import OrderedDict
from contextlib import suppress
from datetime import date, datetime, time
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

TEXT_TYPES: Final = {cls.__name__: cls for cls in (bytes, date, datetime, time, Decimal, UUID)}
COLLECTIONS: Final = (list, tuple, set, frozenset)
DICTS: Final = (dict, OrderedDict)
_SCALARS: Final = (str, int, float, bytes, bytearray)
_PLAIN_BASES: Final = (object, types.SimpleNamespace, *_SCALARS, *COLLECTIONS, *DICTS)
_NATIVE_METHODS: Final = (types.MethodDescriptorType, types.WrapperDescriptorType)
_HEAP_TYPE_FLAG: Final = 1 << 9


def name_of(cls: type) -> str:
    return f"{cls.__module__}:{cls.__qualname__}"


def has_base(cls: type, name: str) -> bool:
    """Like `issubclass`, for the class of a library that may not be installed."""
    return name in map(name_of, cls.__mro__)


def find_class(name: str, base: type = object) -> Any:
    """Returns the loaded subclass of `base` with this name, or None."""
    module, _, qualified_name = name.partition(":")
    found: Any = globals_of(module).get(qualified_name)
    if issubclass(type(found), type) and issubclass(found, base):
        return found
    # A function defines its local classes anew in each call, so the last one is current.
    classes = [base]
    for cls in classes:
        classes += type.__subclasses__(cls)
    named = (cls for cls in reversed(classes) if cls.__qualname__ == qualified_name)
    originals = (cls for cls in named if "_mqlite_rebuilt" not in vars(cls))
    return next((cls for cls in originals if cls.__module__ == module), None)


def name_of_constant(value: Any, other_module: str) -> str:
    """Returns the name of a module's constant that only its identity tells from others, or ""."""
    if _may_be_constant(type(value)):
        for module in (type(value).__module__, other_module):
            for name, each in [*globals_of(module).items()]:
                if each is value and name.isupper():
                    return f"{module}:{name}"
    return ""


def find_constant(full_name: str) -> Any:
    """Returns the constant that `name_of_constant` has named, or None."""
    module, _, name = full_name.partition(":")
    found = globals_of(module).get(name)
    return found if name.isupper() and _may_be_constant(type(found)) else None


def _may_be_constant(cls: Any) -> bool:
    return cls is object or (cls.__eq__ is object.__eq__ and is_plain(cls))


def globals_of(module: str) -> Any:
    # Reading a lazy module's attributes in the usual way could start an import.
    with suppress(KeyError, AttributeError, TypeError):
        return object.__getattribute__(sys.modules[module], "__dict__")
    return {}


def native_base(cls: Any) -> Any:
    """Returns the nearest class that is not written in Python."""
    is_native = (
        not cls.__flags__ & _HEAP_TYPE_FLAG
        or type(vars(cls).get("__new__")) is types.BuiltinFunctionType
        or any(type(m) in _NATIVE_METHODS and m.__objclass__ is cls for m in vars(cls).values())
    )
    return cls if is_native else native_base(cls.__base__)


def is_plain(cls: type) -> bool:
    """Whether instances are data. A copy of a callable or a resource could act on stored data."""
    acts = any(vars(base).keys() & {"__del__", "__call__"} for base in cls.__mro__)
    return cls is not object and not acts and native_base(cls) in _PLAIN_BASES


def slots_of(cls: type) -> dict[str, Any]:
    """Returns the attributes that are not in `__dict__`, such as `OSError.errno`."""
    return {
        name: slot
        for base in reversed(cls.__mro__)
        if base not in (BaseException, BaseExceptionGroup)
        for name, slot in vars(base).items()
        if (type(slot) is types.MemberDescriptorType and name not in ("__dict__", "__weakref__"))
        or (base is OSError and name == "characters_written")
    }


def text_of(error: BaseException) -> str:
    try:
        return str(error)
    except Exception:
        return "<str() failed>"
