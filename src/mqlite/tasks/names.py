"""Derives a task's default name, and decides when a name may be declared again.

The default name must be the same in every process, whether the task's module is imported or runs as
a script. Two different tasks must not share a name, but the same task can be declared twice: after
a module is reloaded, for example, or when a notebook cell runs again.
"""

from __future__ import annotations

import inspect
import os
import sys
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

from mqlite.errors import InvalidArgument
from mqlite.receiver.schedules import module_name_of


def default_name(function: Callable[..., Any]) -> str:
    """Returns `module.function`, even if the module runs as a script. Raises InvalidArgument for a
    lambda."""
    name = getattr(function, "__qualname__", "<lambda>")
    if name.endswith("<lambda>"):
        raise InvalidArgument("this task has no name of its own; give it one with name=")
    name = name.replace("<locals>.", "")
    return ".".join([*_packages_of_script(function), module_name_of(function), name])


def _packages_of_script(function: Callable[..., Any]) -> list[str]:
    """Returns the packages that contain the function's file, outermost first, if that file runs as
    a script. For `python shop/billing/tasks.py`, they are ["shop", "billing"]. The current
    directory and those above it are left out."""
    module = sys.modules.get(function.__module__)
    is_main = function.__module__ in ("__main__", "__mp_main__")
    is_script = is_main and not getattr(module, "__spec__", None)  # `python -m` sets a spec
    file = getattr(module, "__file__", None) if is_script else None
    if not file:
        return []
    names: list[str] = []
    for folder in Path(file).absolute().parents:
        if folder == Path.cwd() or not (folder / "__init__.py").exists():
            break
        names.insert(0, folder.name)
    return names


class _ModuleExecution(NamedTuple):
    """Identifies one execution of a module's code, by the module's globals and its `__spec__`. A
    reload keeps the same globals, but replaces `__spec__`."""

    namespace: dict[str, Any]
    spec: object

    @classmethod
    def of(cls, namespace: dict[str, Any]) -> _ModuleExecution:
        return cls(namespace, namespace.get("__spec__"))

    def is_rerun_of(self, earlier: _ModuleExecution) -> bool:
        """Returns whether this is another execution of the same module: after a reload, or as both
        a script and an import."""
        if self.namespace is earlier.namespace:
            return self.spec is not earlier.spec
        origin = self._origin()
        return origin != "" and origin == earlier._origin()

    def _origin(self) -> str:
        """Returns the module's file, or else its name, or "" if it has neither."""
        file = self.namespace.get("__file__")
        return os.path.realpath(file) if file else str(self.namespace.get("__name__", ""))


class Declaration:
    """Records where a task came from, so that a later task of the same name can be compared with
    it.

    Two modules are involved. The *source* module contains the function's `def`. The *declaring*
    module is the one whose top-level code turns the function into a task. They differ if, for
    example, `app.py` imports a function and then calls `app.task(function)`.
    """

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function = function
        inner = inspect.unwrap(function)
        self._code = getattr(inner, "__code__", None)
        self._source_module = _ModuleExecution.of(getattr(inner, "__globals__", {}))
        """The execution of the module that contains the function's `def`."""
        # Find the nearest top-level code on the call stack.
        frame: FrameType | None = sys._getframe()
        while frame is not None and frame.f_code.co_name != "<module>":
            frame = frame.f_back
        self._declaring_module = _ModuleExecution.of(frame.f_globals if frame else {})
        """The execution of the module whose top-level code is now declaring the task."""
        self._top_level_code = frame.f_code if frame else None
        """The compiled top-level code of that module, or None if none is on the call stack."""

    def has_same_callable(self, earlier: Declaration) -> bool:
        """Returns whether both have the same callable. Bound methods are compared with `==`,
        because each access creates a new object."""
        new, old = self._function, earlier._function
        return new is old or (inspect.ismethod(new) and new == old)

    def is_newer_version_of(self, earlier: Declaration) -> bool:
        """Returns whether this is a newer version of the earlier task, not a different task."""
        # The declaring module is being executed again, so it declares all its tasks again.
        if self._declaring_module.is_rerun_of(earlier._declaring_module):
            return True
        # A newer version is a `def` of the same name that has been compiled again. Two functions
        # that share one code object, such as two closures from one factory, are different tasks.
        was_compiled_separately = self._code is not earlier._code
        if not (was_compiled_separately and _qualname(self._code) == _qualname(earlier._code)):
            return False
        if self._is_interactive_redefinition_of(earlier):
            return True
        return self._source_module.is_rerun_of(earlier._source_module)

    def _is_interactive_redefinition_of(self, earlier: Declaration) -> bool:
        """Returns whether the user has entered the function again in an interactive session. Such a
        session runs all inputs in one namespace, but compiles each to its own code object."""
        namespace = self._declaring_module.namespace
        return (
            self._source_module.namespace is namespace
            and earlier._source_module.namespace is namespace
            and self._top_level_code is not earlier._top_level_code
        )


def _qualname(code: Any) -> str:
    return getattr(code, "co_qualname", "")
