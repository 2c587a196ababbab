"""Names the fix for an unknown attribute or keyword of a task, a job or a running task.

A hint is the nearest existing name, together with the object that has it. Tables hold only other
libraries' words that resemble none of ours. A function returns a clause to append to the error, or "".
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import cache, lru_cache, wraps
from typing import Any, Final, TypeVar

import mqlite
from mqlite.errors import InvalidArgument
from mqlite.requests import checks
from mqlite.runtime.similar_names import find_misspelled
from mqlite.tasks.options import EnqueueOptions, TaskOptions
from mqlite.types.jobs import Job

C = TypeVar("C", bound=type)

TASK: Final = "task"
JOB: Final = "job"
RUNNING_TASK: Final = "mqlite.current_task()"
METHOD_ADVICE: Final = (
    "a task cannot be a method, because a worker has no instance or class to pass; make it a"
    " function or a @staticmethod, and pass the object's id"
)

_FOREIGN_ATTRIBUTES: Final = {
    TASK: {
        **dict.fromkeys(("delay", "send", "defer", "submit", "run"), "enqueue(...)"),
        **dict.fromkeys(("kiq", "defer_async"), "aenqueue(...)"),
        **dict.fromkeys(
            ("apply_async", "send_with_options", "schedule", "enqueue_in", "enqueue_at"),
            "using(...).enqueue(...)",
        ),
        **dict.fromkeys(("s", "si", "signature", "message"), "job(...)"),
        "AsyncResult": "get_job(id)",
    },
    JOB: {
        **dict.fromkeys(("get", "wait", "join", "return_value"), "result()"),
        **dict.fromkeys(("aget", "wait_result"), "aresult()"),
        **dict.fromkeys(("ready", "done"), "status().finished"),
        **dict.fromkeys(("successful", "failed"), "status().state"),
        **dict.fromkeys(("info", "refresh"), "status()"),
        **dict.fromkeys(("revoke", "abort"), "cancel()"),
        **dict.fromkeys(
            ("resume", "aresume"),
            "retry() if it has failed, or was canceled with keep_workflow=True; for another canceled"
            " job, use job.rerun(resume=True)",
        ),
        "traceback": "status().error",
    },
    RUNNING_TASK: {"request": "id", "retries": "attempt", "update_state": "report_progress(...)"},
}
_FOREIGN_OPTIONS: Final = {
    **dict.fromkeys(("countdown", "schedule_in"), "delay"),
    **dict.fromkeys(("eta", "run_at", "run_after", "schedule_at"), "at"),
    **dict.fromkeys(("time_limit", "soft_time_limit"), "timeout"),
    **dict.fromkeys(("retry_backoff", "retry_delay", "default_retry_delay"), "backoff"),
    "expires": "ttl",
    "max_attempts": "retries",
    **dict.fromkeys(("result_ttl", "result_expires"), "retain"),
    "autoretry_for": "retry_on",
    "retry_backoff_max": "max_backoff",
    "singleton": "unique",
    **dict.fromkeys(("session", "connection", "transaction"), "on"),
}
_OPTION_PLACES: Final = (
    (EnqueueOptions, "job", "task.using({}).enqueue(...)"),
    (TaskOptions, "task", "@app.task({})"),
)
_FILLER_WORDS: Final = frozenset(
    {"get", "is", "job", "list", "max", "name", "seconds", "set", "task", "update"}
)
"""Words that do not change what a name means, as in `get_result` or `max_retries`."""
_MIN_SIMILARITY: Final = 0.74
_MAX_NAME_CHARS: Final = 100


def _words(name: str) -> set[str]:
    words = set(name.lower().split("_"))
    return words - _FILLER_WORDS or words


def _find_equivalent(name: str, known: Collection[str]) -> str | None:
    if name in known:
        return name
    return min((each for each in known if _words(each) == _words(name)), key=len, default=None)


def _find_nearest(name: str, known: Collection[str]) -> str | None:
    """Returns the known name that means the same, that `name` shortens, or that it misspells."""
    name = name[:_MAX_NAME_CHARS]
    words, known = _words(name), sorted(known, key=lambda each: (len(each), each))
    return (
        _find_equivalent(name, known)
        or next((each for each in known if words < _words(each)), None)
        or find_misspelled(name.lower(), known, _MIN_SIMILARITY)
        or next((each for each in known if len(name) > 2 and each.startswith(name)), None)
    )


def _find_contained(name: str, known: Iterable[str]) -> str | None:
    """Returns the known name to which `name` adds a word, as `send_signal` does to `signal`."""
    return max((each for each in known if _words(each) < _words(name)), key=len, default=None)


def _members(owner: str, cls: type, *instance_attributes: str) -> dict[str, str]:
    """Returns the code that uses each public member of a class, by the member's name."""
    return {
        name: f"{owner}.{name}{'()' if inspect.isfunction(getattr(cls, name, None)) else ''}"
        for name in (*instance_attributes, *dir(cls))
        if not name.startswith("_")
    }


@cache
def _members_by_owner() -> dict[str, dict[str, str]]:
    outcomes = {name.lower(): f"raise mqlite.{name}(...)" for name in ("Retry", "Snooze", "Reject")}
    message_fields = ("queue", "priority", "properties", "enqueued_at")
    return {
        TASK: _members(TASK, mqlite.Task, "name", "queue", "priority", "function"),
        JOB: _members("job.status()", Job) | _members(JOB, mqlite.TaskJob, "id", "duplicate"),
        RUNNING_TASK: outcomes
        | {name: f"{RUNNING_TASK}.message.{name}" for name in message_fields}
        | _members(RUNNING_TASK, mqlite.TaskContext, *vars(mqlite.TaskContext())),
        "app": _members("app.mq", mqlite.MQ) | _members("app", mqlite.App),
    }


@lru_cache(maxsize=256)  # Libraries probe objects with `hasattr`.
def for_attribute(owner: str, name: str) -> str:
    """Suggests the owner's nearest attribute, and the objects that have the given one."""
    if name.startswith("_"):
        return ""
    own, foreign = _members_by_owner()[owner], _FOREIGN_ATTRIBUTES[owner]
    if word := _find_equivalent(name, foreign):
        return f"; use {owner}.{foreign[word]}"
    if word := _find_equivalent(name, own):
        return f"; use {own[word]}"
    others = [members for each, members in _members_by_owner().items() if each != owner]
    fixes = [members[word] for members in others if (word := _find_equivalent(name, members))][:2]
    if word := _find_nearest(name, own) or (None if fixes else _find_contained(name, own)):
        fixes.insert(0, own[word])
    if not fixes and owner == TASK and (hint := _for_options([name])):
        return hint
    fixes = fixes or [each[word] for each in others if (word := _find_nearest(name, each))][:1]
    text = " or ".join(fixes)
    origin = ", where job = task.enqueue(...)" if owner == TASK and "job." in text else ""
    return f"; use {text}{origin}" if fixes else ""


def _for_options(unknown: Collection[str], preferred: type = EnqueueOptions) -> str:
    if "retry_for" in unknown:  # Users mean either a period or the exceptions to retry.
        return (
            "; to retry for a period, use @app.task(ttl=...) with enough retries= to fill it;"
            " to choose the exceptions, use retry_on="
        )
    if "rate_limit" in unknown:  # A plain number as `limit` would limit the concurrency instead.
        return '; to limit the rate, use @app.task(limit=mqlite.limit("api", rate=20, per="1s"))'
    known = {*EnqueueOptions.__annotations__, *TaskOptions.__annotations__}
    options = [_FOREIGN_OPTIONS.get(name) or _find_nearest(name, known) for name in unknown]
    for declared, owner, place in sorted(_OPTION_PLACES, key=lambda each: each[0] is not preferred):
        if found := [each for each in options if each in declared.__annotations__]:
            example = place.format(", ".join(f"{each}=..." for each in found))
            return f"; to set an option of the {owner}, use {example}"
    return ""


def for_keywords(unknown: Collection[str], parameters: Collection[str]) -> str:
    """Explains the keywords of a call that are not parameters of its task."""
    if "args" in unknown or "kwargs" in unknown:
        return "; pass the arguments as in a direct call: task.enqueue(*args, **kwargs)"
    hint = _for_parameters(unknown, parameters)
    if hint:  # A task's own `session_id` is likelier meant than a database session.
        unknown = [name for name in unknown if _FOREIGN_OPTIONS.get(name) != "on"]
    return hint + _for_options(unknown)


def _for_parameters(unknown: Iterable[str], parameters: Collection[str]) -> str:
    for name in unknown:
        if near := _find_nearest(name, parameters) or _find_contained(name, parameters):
            return f"; use {near}= instead of {name}="
    return ""


def check_options(
    options: Mapping[str, object], declared: type, parameters: Collection[str] = ()
) -> None:
    """Raises InvalidArgument for an unknown option. `parameters` are those of the task."""
    try:
        checks.check_known_keys(options, declared, "option")
    except InvalidArgument as error:
        name = min(options.keys() - declared.__annotations__.keys())
        if name in parameters:
            hint = f"; pass the task's arguments to enqueue: task.using(...).enqueue({name}=...)"
        elif name == "bind":
            hint = f"; a task gets no self, but can call {RUNNING_TASK}"
        elif name in ("tokens", "quota", "cost"):
            hint = (
                "; use limit=mqlite.limit(key, quota=..., cost=...), or a function that returns it"
            )
        elif name in ("rate", "concurrency", "share_concurrency"):
            hint = f"; use limit=mqlite.limit(key, {name}=...)"
        else:
            hint = _for_options([name], declared) or for_keywords([name], ())
        raise InvalidArgument(f"{error}{hint}") from None


def explain_wrong_calls(owner: str) -> Callable[[C], C]:
    """Makes a class's public methods add a hint to Python's TypeError for wrong arguments. Methods
    that pass their keywords on, such as `enqueue` and `step`, stay as they are."""

    def decorate(cls: C) -> C:
        for name, method in [*vars(cls).items()]:
            is_public = inspect.isfunction(method) and not name.startswith("_")
            if is_public and not method.__code__.co_flags & inspect.CO_VARKEYWORDS:
                setattr(cls, name, _with_hints(owner, method))
        return cls

    return decorate


def _with_hints(owner: str, method: Callable[..., Any]) -> Callable[..., Any]:
    def call(*args: Any, **kwargs: Any) -> Any:
        try:
            return method(*args, **kwargs)
        except TypeError as error:
            add_call_hint(error, owner, method, len(args), kwargs)
            raise

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        return await call(*args, **kwargs)

    return wraps(method)(call_async if inspect.iscoroutinefunction(method) else call)


def add_call_hint(
    error: TypeError, owner: str, method: Any, positional_count: int, keywords: Collection[str]
) -> None:
    """Extends the error's text, unless the method's own code has raised it."""
    if error.__traceback__ and error.__traceback__.tb_next:
        return
    signature = inspect.signature(method)
    parameters = {
        name: each.replace(annotation=each.empty)
        for name, each in signature.parameters.items()
        if name != "self"
    }
    unknown = [name for name in keywords if name not in parameters]
    call = f"{owner}.{method.__name__}"
    hint = _for_parameters(unknown, parameters)
    if unknown and method.__name__.endswith(("retry", "rerun")):
        hint += f"; to change an argument, use job.rerun(kwargs={{{unknown[0]!r}: ...}})"
    elif "value" in parameters and (unknown or positional_count > method.__code__.co_argcount):
        hint = hint or "; to pass several values, make them one dict"
    error.args = (f"{error}{hint}; the call is {call}{inspect.Signature([*parameters.values()])}",)


def find_instance_parameter(function: Callable[..., Any], signature: inspect.Signature) -> str:
    """Returns "self" or "cls" if the function is an unbound method, and otherwise "".

    Such a task is not refused when it is declared, because it works if the caller passes that
    argument, such as a dataclass for an annotated `self`.
    """
    scope = getattr(function, "__qualname__", "").rpartition(".")[0]
    is_in_class = scope and not scope.endswith("<locals>")
    is_unbound = not (inspect.ismethod(function) or isinstance(function, staticmethod))
    first = next(iter(signature.parameters), "")
    return first if is_in_class and is_unbound and first in ("self", "cls") else ""
