"""Imports the application that a command line names as `module:name` or `module`.

An application is one of these:

- a `mqlite.App`, or another object with a `_worker_setup` method;
- a `mqlite.Workers`, which is a set of message handlers;
- an open database or a broker's client (`MQ` or `AsyncMQ`), whose handlers are in `mq.workers`.
"""

from __future__ import annotations

import os
import sys
from importlib import import_module
from types import ModuleType
from typing import Any, Final

import mqlite
from mqlite.cli.streams import CommandError, format_did_you_mean
from mqlite.queue import MQ, AsyncMQ
from mqlite.receiver.frontend.workers import Workers
from mqlite.runtime import shadowing

_PACKAGE_DIR: Final = os.path.dirname(mqlite.__file__)


def import_application(app_spec: str) -> Any:
    """Returns the application at `module:name`, or the only one in `module`. The current directory
    is searched first."""
    module, colon, name = app_spec.partition(":")
    is_url = name.startswith("//")
    if not module or (colon and not name) or is_url:
        raise CommandError("give the application as module or module:name, such as tasks:app")
    if module.endswith(".py") and os.path.isfile(module):
        module = os.path.relpath(module).removesuffix(".py").replace(os.sep, ".")
    sys.path.insert(0, os.getcwd())
    try:
        imported: Any = import_module(module)
    except (Exception, SystemExit) as error:
        missing = error.name if isinstance(error, ModuleNotFoundError) else None
        hint = _module_hint(module, missing) if missing and not shadowing.explain(error) else ""
        raise CommandError(f"cannot import {module}: {describe_error(error)}{hint}") from None
    is_local = os.path.abspath(getattr(imported, "__file__", None) or os.sep).startswith(
        os.path.abspath(module.partition(".")[0])
    )
    if not is_local and (hint := shadowing.explain_name(module)):
        raise CommandError(f"cannot import {module}: {hint}")
    if not name:
        return _find_only_application(imported)
    members = vars(imported)
    try:
        for part in name.split("."):
            imported = getattr(imported, part)
    except AttributeError as error:
        hint = _app_hint(module, name, members)
        if error.__traceback__ and error.__traceback__.tb_next:  # A property or `__getattr__` ran.
            raise CommandError(f"cannot load {app_spec}: {describe_error(error)}{hint}") from None
        raise CommandError(f"{module} has no {name!r}{hint}") from None
    if not _is_application(imported):
        raise CommandError(
            f"{app_spec} is of type {type(imported).__name__}; it must be mqlite.Workers,"
            f" mqlite.App, or a queue with workers{_app_hint(module, name, members)}"
        )
    return imported


def _module_hint(module: str, missing: str) -> str:
    """Suggests what the user meant by `module`, whose import did not find `missing`."""
    from pkgutil import iter_modules

    if not f"{module}.".startswith(f"{missing}."):
        return ""  # The module exists, but lacks a dependency.
    package, dot, name = missing.rpartition(".")
    parent = sys.modules.get(package)
    if _is_application(getattr(parent, name, None)):
        return f", did you mean '{package}:{name}'?"
    folders = getattr(parent, "__path__", []) if package else [os.getcwd()]
    rest = module.removeprefix(missing).removesuffix(".py")
    known = [each.name for each in iter_modules(folders)]
    if suggestion := format_did_you_mean(name, known, prefix=package + dot, suffix=rest):
        return suggestion
    return f"; give its dotted path from {os.getcwd()}, or run the command in its folder"


def _app_hint(module: str, name: str, members: dict[str, Any]) -> str:
    names = [each for each, value in members.items() if _is_application(value)]
    if len(names) == 1:
        return f", did you mean '{module}:{names[0]}'?"
    return format_did_you_mean(name, names, prefix=f"{module}:")


def has_worker_setup(value: object) -> bool:
    """Whether `value` is a `mqlite.App`, or implements the same hook for `mqlite worker`."""
    return hasattr(type(value), "_worker_setup")


def _is_application(value: object) -> bool:
    # Avoid `isinstance`, which would evaluate a lazy proxy such as Flask's `request`.
    return issubclass(type(value), Workers | MQ | AsyncMQ) or has_worker_setup(value)


def _find_only_application(module: ModuleType) -> Any:
    """Returns a module's only application. Raises CommandError if it has none or several."""
    members = vars(module)
    applications = {name: value for name, value in members.items() if _is_application(value)}
    # An `MQ` or `AsyncMQ` counts as runnable only if it has handlers.
    runnable = {
        name: value
        for name, value in applications.items()
        if not isinstance(value, MQ | AsyncMQ) or list(value.workers)
    }
    apps_of_tasks = {name: task._app for name, task in members.items() if type(task) is mqlite.Task}
    # Prefer a runnable application, then the `App` of the module's tasks, then any application.
    candidates = runnable or apps_of_tasks or applications
    distinct_ids = {id(value) for value in candidates.values()}  # One object may have many names.
    if len(distinct_ids) == 1:
        return next(iter(candidates.values()))
    if apps_of_tasks and not runnable:
        raise CommandError(
            f"{module.__name__} has tasks of several apps; name the module that has the app to use"
        )
    if not candidates:
        raise CommandError(
            f"{module.__name__} has no mqlite.App or mqlite.Workers; name the module that has one"
        )
    choices = " or ".join(f"{module.__name__}:{name}" for name in candidates)
    has_both = {mqlite.App, Workers} <= {type(value) for value in candidates.values()}
    hint = ". To run subscribers with the tasks, use @app.subscriber" if has_both else ""
    raise CommandError(f"{module.__name__} has several applications; give {choices}{hint}")


def describe_error(error: BaseException) -> str:
    """Describes an error in one line, with the innermost traceback location outside of mqlite."""
    location_text = ""
    trace = error.__traceback__
    while trace is not None:
        file = trace.tb_frame.f_code.co_filename
        if not file.startswith(("<", _PACKAGE_DIR)) and "importlib" not in file:
            location_text = f" ({os.path.basename(file)}, line {trace.tb_lineno})"
        trace = trace.tb_next
    hints = (*getattr(error, "__notes__", ()), shadowing.explain(error))
    notes = "".join(f"; {hint}" for hint in hints if hint)
    return f"{type(error).__name__}: {error}{location_text}{notes}"
