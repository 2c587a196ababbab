"""Sets mqlite's options on a Django task, because Django's own decorator does not accept them."""

from __future__ import annotations

import inspect
import json
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final, TypeVar, Unpack

from mqlite.engine.names import check_name
from mqlite.errors import InvalidArgument
from mqlite.receiver.signatures import effective_signature, parameters_of
from mqlite.requests import checks, task_facts
from mqlite.tasks.arguments import explain_wrong_names, place_updated_arguments
from mqlite.tasks.options import TaskBehavior
from mqlite.tasks.registry import declare_facts
from mqlite.tasks.rules import TaskRules
from mqlite.types.jobs import UPDATED_PROPERTY
from mqlite.types.messages import MessageData

T = TypeVar("T")

_OPTIONS_ATTRIBUTE: Final = "_mqlite_options"
task_paths: Final[dict[str, Callable[..., Any]]] = {}
"""The functions of all tasks that have been imported, by their dotted paths."""
periodic_task_paths: Final[dict[str, None]] = {}
"""The dotted paths of the periodic tasks that have been imported. The dict is an ordered set."""
path_by_alias: Final[dict[str, str]] = {}
"""The current path of each imported task that has moved, by its earlier paths."""


class _DjangoTaskOptions(TaskBehavior, total=False):
    aliases: str | Iterable[str]


def task_options(**options: Unpack[_DjangoTaskOptions]) -> Callable[[T], T]:
    """A decorator, above or below `@task`, with the options of `App.task` except `name`, `queue`
    and `priority`. Raises InvalidArgument.

    A task that raises is not retried unless you set `retries`, or `ATTEMPTS` in the backend's
    `OPTIONS`. Without either, it still runs again after a crash or a timeout, so make it safe to
    repeat.
    """
    checks.check_known_keys(options, _DjangoTaskOptions, "option")
    given = options.get("aliases", ())
    aliases = [given] if isinstance(given, str) else checks.validate_collection(given, "aliases")
    for alias in aliases:
        check_name(checks.validate_text(alias, "aliases"), "aliases")
    options["aliases"] = aliases  # The given ones may be an iterator.

    def decorate(decorated: T) -> T:
        # Above `@task`, this gets Django's task object, which keeps the function in `func`.
        function: Any = (
            decorated if inspect.isfunction(decorated) else getattr(decorated, "func", decorated)
        )
        path = f"{function.__module__}.{function.__qualname__}"
        first_parameter = next((each.name for each in parameters_of(function)), None)
        takes_context = first_parameter == "context"
        # Building the rules also validates the options.
        rules = TaskRules(path, without_context_parameter(function, takes_context), options)
        for name in (path, *aliases):
            if (owner := path_by_alias.get(name, path)) != path:
                raise InvalidArgument(f"the name {name!r} already belongs to task {owner!r}")
        path_by_alias.update(dict.fromkeys(aliases, path))
        declare_facts(function, path, *aliases)
        rules.keys.declare_for_reruns(partial(_decode_call, function, takes_context))
        if rules.cron:
            periodic_task_paths[path] = None
        setattr(function, _OPTIONS_ATTRIBUTE, options)
        return decorated

    return decorate


def declare_task(task: Any) -> None:
    """Makes a task's parameters known to this process. Django validates a task at each enqueue, so
    most calls have nothing to do."""
    if task_paths.get(task.module_path) is not task.func:
        task_paths[task.module_path] = task.func
        function = without_context_parameter(task.func, task.takes_context)
        task_facts.SIGNATURES[task.module_path] = effective_signature(function, lenient=True)


def check_call(task: Any, message: MessageData, _with_values: bool) -> str:
    """A `CheckCall`. A Django task takes any JSON value, so only the names can be wrong."""
    try:
        args, kwargs = _decode_call(
            task.func, task.takes_context, message.body or b"{}", message.properties
        )
        return explain_wrong_names(
            task.module_path, task_facts.SIGNATURES[task.module_path], args, kwargs
        )
    except (ValueError, AttributeError, TypeError, RecursionError):
        return f"its body is not a call of task {task.module_path!r}"


def _decode_call(
    function: Callable[..., Any], takes_context: bool, body: bytes, properties: dict[str, str]
) -> tuple[list[Any], dict[str, Any]]:
    call = json.loads(body)
    args, kwargs = call.get("args", []), call.get("kwargs", {})
    updated = properties.get(UPDATED_PROPERTY, "")
    place_updated_arguments(function, args, kwargs, updated, int(takes_context))
    return args, kwargs


def options_of(function: Callable[..., Any]) -> TaskBehavior:
    options: TaskBehavior = getattr(function, _OPTIONS_ATTRIBUTE, TaskBehavior())
    return options


def without_context_parameter(
    function: Callable[..., Any], takes_context: bool
) -> Callable[..., Any]:
    """Returns the function as callers of `enqueue` see it, without its `context` parameter."""
    return partial(function, None) if takes_context else function
