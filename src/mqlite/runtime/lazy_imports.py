"""Lazy imports of standard modules that are slow to load and that many programs never use."""

from __future__ import annotations

from importlib import import_module
from types import ModuleType
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import asyncio as asyncio
    import calendar as calendar
    import secrets as secrets
    import shutil as shutil
    import zoneinfo as zoneinfo
else:

    class _Deferred(ModuleType):
        def __getattr__(self, name: str) -> Any:
            module = import_module(self.__name__)
            vars(self).update(vars(module))
            return getattr(module, name)

    asyncio = _Deferred("asyncio")
    calendar = _Deferred("calendar")
    secrets = _Deferred("secrets")
    shutil = _Deferred("shutil")
    zoneinfo = _Deferred("zoneinfo")
