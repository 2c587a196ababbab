"""Defers the import of modules that a program which only sends never uses.

A deferred module is imported at its first attribute access, as with the lazy imports of PEP 810.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

_deferrable_modules: Final[list[str]] = []
"""Our own modules that may be deferred."""


class _Deferred:
    """Stands in for a module. On first use it replaces itself in the calling module's globals."""

    __slots__ = ("__name",)

    def __init__(self, name: str) -> None:
        # Set `self.__name` by its mangled name, bypassing the `__setattr__` below.
        object.__setattr__(self, "_Deferred__name", name)

    def __getattr__(self, attribute: str) -> Any:
        module = import_module(self.__name)
        caller_globals = sys._getframe(1).f_globals
        caller_globals.update(
            {name: module for name, value in caller_globals.copy().items() if value is self}
        )
        return getattr(module, attribute)

    def __setattr__(self, attribute: str, value: object) -> None:
        setattr(import_module(self.__name), attribute, value)

    def __delattr__(self, attribute: str) -> None:
        delattr(import_module(self.__name), attribute)


def defer_submodules(package: str, *modules: str) -> Callable[[str], Any]:
    """Returns a `__getattr__` for a package, which defers `from package import module` for the
    listed modules. `from package.module import name` still imports immediately."""
    _deferrable_modules.extend(f"{package}.{module}" for module in modules)

    def module_of(name: str) -> Any:
        if name not in modules:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        return _Deferred(f"{package}.{name}")

    return module_of


def import_lazy_modules() -> None:
    """Imports all deferred modules. Call this before starting a background thread, because a fork
    while that thread imports would leave the child with a half-initialized module."""
    for name in _deferrable_modules:  # these imports may append to the list
        import_module(name)


if TYPE_CHECKING:
    import asyncio as asyncio
    import calendar as calendar
    import hashlib as hashlib
    import random as random
    import secrets as secrets
    import shutil as shutil
    import zoneinfo as zoneinfo
else:
    asyncio = _Deferred("asyncio")
    calendar = _Deferred("calendar")
    hashlib = _Deferred("hashlib")
    random = _Deferred("random")
    secrets = _Deferred("secrets")
    shutil = _Deferred("shutil")
    zoneinfo = _Deferred("zoneinfo")
