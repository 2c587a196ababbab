"""Finds a Django task by the path that its job names."""

from __future__ import annotations

import ast
import sys
import warnings
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from django.apps import apps
from django.utils.module_loading import import_string, module_has_submodule

from mqlite.integrations.django.compat import base
from mqlite.integrations.django.options import path_by_alias
from mqlite.integrations.django.task_class import is_task
from mqlite.runtime.safe_logging import get_logger

_log: Final = get_logger("mqlite.receiver")


class NotATask(ImportError):
    """The path is invalid or names something other than a task. After other import errors, a job
    waits for a worker with newer code; after this one, it is rejected at once."""


def import_task(path: str) -> base.Task[..., Any]:
    """Imports a task by its path or alias. Raises ImportError, also if the object is not a task, so
    that a message cannot call an arbitrary function."""
    try:
        return _import_path(path)
    except ImportError:
        if apps.ready and path not in path_by_alias:
            _discover_aliases()
        if path not in path_by_alias:
            raise
    return _import_path(path_by_alias[path])


def _import_path(path: str) -> base.Task[..., Any]:
    if not all(part.isidentifier() for part in path.split(".")) or "." not in path:
        raise NotATask(f"{path[:255]!r} is not the path of a task")
    imported = import_string(path)
    if not is_task(imported):
        raise NotATask(f"{path} is not declared with @task")
    return imported


def import_task_modules() -> None:
    """Imports the `tasks` module of each installed app, to discover periodic tasks and aliases."""
    for app in apps.get_app_configs():
        if module_has_submodule(app.module, "tasks"):
            try:
                import_module(f"{app.name}.tasks")
            except Exception:
                _log.exception(
                    "cannot import %s.tasks; its periodic tasks are not set up", app.name
                )


def warn_of_unimported_periodic_tasks() -> None:
    """Reads the other modules of each `tasks` package. Importing them would start the tasks that a
    site has disabled, and run its scripts."""
    for app in apps.get_app_configs():
        package = sys.modules.get(f"{app.name}.tasks")
        for folder in getattr(package, "__path__", ()):
            for file in sorted(Path(folder).rglob("*.py")):
                parts = file.relative_to(folder).with_suffix("").parts
                module = ".".join((app.name, "tasks", *parts)).removesuffix(".__init__")
                for name in () if module in sys.modules else _find_periodic_tasks(file):
                    _log.warning(
                        "the periodic task %s.%s has no schedule, because its module is not imported;"
                        " import that in %s/tasks/__init__.py",
                        module,
                        name,
                        app.name.replace(".", "/"),
                    )


def _find_periodic_tasks(file: Path) -> list[str]:
    try:
        with warnings.catch_warnings(action="ignore"):
            tree = ast.parse(file.read_bytes())
    except (OSError, SyntaxError, ValueError):
        return []
    return [
        function.name
        for function in ast.walk(tree)
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef)
        and any(
            keyword.arg in ("cron", "every") and ast.unparse(keyword.value) != "None"
            for decorator in function.decorator_list
            for keyword in getattr(decorator, "keywords", ())
        )
    ]


_discover_aliases: Final = cache(import_task_modules)
