"""The default name of a task, which is the same in every process."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from mqlite.errors import InvalidArgument
from mqlite.receiver.schedules import module_of


def default_name(function: Callable[..., Any]) -> str:
    """`module.function`, also where the module runs as a script. Raises InvalidArgument."""
    name = getattr(function, "__qualname__", "<lambda>")
    if name.endswith("<lambda>"):
        raise InvalidArgument("this task has no name of its own; give it one with name=")
    return ".".join([*_packages(function), module_of(function), name.replace("<locals>.", "")])


def _packages(function: Callable[..., Any]) -> list[str]:
    """The packages around a script, below the directory from which a worker would import it."""
    module = sys.modules.get(function.__module__)
    is_script = function.__module__ in ("__main__", "__mp_main__") and not getattr(
        module, "__spec__", None
    )
    if not is_script or not (file := getattr(module, "__file__", None)):
        return []
    names: list[str] = []
    for folder in Path(file).absolute().parents:
        if folder == Path.cwd() or not (folder / "__init__.py").exists():
            break
        names.insert(0, folder.name)
    return names
