"""Runs a function once the application has imported a module that mqlite must not import itself."""

from __future__ import annotations

import sys
from collections.abc import Callable
from importlib import import_module
from typing import Any

from mqlite.runtime.locks import new_rlock


class AfterImport:
    """An import finder that finds nothing itself, and only extends the loader of one module."""

    def __init__(self, module: str, function: Callable[[], None]) -> None:
        self._module = module
        self._function = function
        self._lock = new_rlock()
        self._has_run = False

    def arrange(self) -> None:
        """Calls the function now if the module is imported, and otherwise at the end of its import.
        The function runs only once."""
        if self._has_run:
            return
        if self._module in sys.modules:
            import_module(self._module)  # This waits for another thread that is importing it.
            self._run()
        elif self not in sys.meta_path:
            sys.meta_path.insert(0, self)

    def _run(self) -> None:
        with self._lock:
            if not self._has_run:
                self._function()
                self._has_run = True

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> Any:
        if name != self._module or self._has_run:
            return None
        others = (each for each in sys.meta_path if each is not self)
        spec: Any = next(
            filter(None, (each.find_spec(name, path, target) for each in others)), None
        )
        if spec is not None:
            spec.loader = _Loader(spec.loader, self._run)
        return spec


class _Loader:
    def __init__(self, loader: Any, afterwards: Callable[[], None]) -> None:
        self._loader = loader
        self._afterwards = afterwards

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: Any) -> None:
        module.__loader__ = module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        self._afterwards()
