"""Delays importing a module until it is first used, so that programs start faster.

For example, a program that only sends messages may never need `asyncio`. So mqlite's modules write
`from mqlite.runtime.lazy_imports import asyncio`, which gives them a placeholder. The placeholder
imports the real module when one of its attributes is first accessed. Such a module is *deferred*.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

_deferrable_modules: Final[list[str]] = []
"""The full names of the mqlite modules that were passed to `defer_submodules`."""


class _Deferred:
    """The placeholder for a deferred module.

    When code reads an attribute, the placeholder replaces itself with the real module in that
    code's global variables. Later reads therefore go directly to the module.
    """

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
    """Defers the listed modules of a package. Returns a function that the package must use as its
    module-level `__getattr__`.

    `from package import module` then gives a placeholder. `from package.module import name` still
    imports the module immediately.
    """
    _deferrable_modules.extend(f"{package}.{module}" for module in modules)

    def module_of(name: str) -> Any:
        if name not in modules:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        return _Deferred(f"{package}.{name}")

    return module_of


def import_lazy_modules() -> None:
    """Imports all modules that were passed to `defer_submodules`.

    Call this before starting a background thread. Otherwise that thread could be in the middle of
    an import when the process forks, and the child would get a half-initialized module.
    """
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
