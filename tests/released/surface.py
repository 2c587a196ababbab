"""Describes the public surface of the installed mqlite: for each subject, a set of words.

tools/record_release.py runs this under a released version, so it uses public interfaces only and
leaves out what that version lacks.
"""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Callable, Iterator
from importlib import import_module, metadata
from pathlib import Path
from typing import Any, is_typeddict

import mqlite
from released import outputs

Surface = dict[str, set[str]]

SNAPSHOT = Path(__file__).with_name("surface.txt")
REQUIRED = "required by "
"""Subjects that start with this may lose words but not gain any. All others may only gain."""

DOCUMENTED = {
    "mqlite": " ".join(mqlite.__all__),
    "mqlite.broker.limits": "Limits Timeouts",
    "mqlite.clock": "ManualClock",
    "mqlite.diagnostics": "diagnostic_log",
    "mqlite.expr": "Env compile",
    "mqlite.expr.types": "STRING STRINGS",
    "mqlite.observation.decoding": "decode",
    "mqlite.testing": (
        "ManualClock drain drain_async enqueued later open_app open_file open_memory work work_async"
    ),
}
IMPORTABLE = {
    "mqlite.integrations.alembic": "include_name include_object",
    "mqlite.integrations.celery": "transaction",
    "mqlite.integrations.channels": "MqliteChannelLayer",
    "mqlite.integrations.django": "asignal get_job job signal task_options",
    "mqlite.integrations.django.backend": "MqliteBackend",
    "mqlite.integrations.opentelemetry": "instrument uninstrument",
    "mqlite.integrations.sentry": "MqliteIntegration",
    "mqlite.testing.fixtures": "async_mq file_mq mq mq_clock mq_path mqlite_app task_queue",
}
"""Documented names that are built on other libraries; only their import paths are recorded."""
_CONSTRUCTED = {
    *("Abandon", "AsyncClient", "Client", "Complete", "Counts", "Defer", "Env", "Limit", "Limits"),
    *("ManualClock", "OutJob", "OutMessage", "Publication", "Reject", "Snooze", "Timeouts"),
    *("App", "AttemptReport", "Retry", "Workers"),
}
"""Classes that programs instantiate. The constructors of the others are internal."""
_INTERNAL = re.compile(
    r"\w*Delivery\.job|\w*Transaction\.(finish|close_cursors)"
    r"|Workers\.(attach|route|run_here\w*)"
)
_PROTOCOLS = ("__enter__", "__aenter__", "__iter__", "__call__")


def describe() -> Surface:
    """Writes databases into the current folder."""
    package = metadata.distribution("mqlite")
    surface = {
        "extras": set(package.metadata.get_all("Provides-Extra", ())),
        "entry points": {entry.name for entry in package.entry_points},
    }
    for path, names in (DOCUMENTED | IMPORTABLE).items():
        if module := _imported(path):
            surface[f"module {path}"] = {name for name in names.split() if hasattr(module, name)}
            for name in surface[f"module {path}"] if path in DOCUMENTED else ():
                surface |= describe_object(name, getattr(module, name))
    return surface | outputs.describe()


def breaks(released: Surface, now: Surface) -> list[str]:
    """What a program that was written for `released` would miss."""
    found = []
    for subject, words in sorted(released.items()):
        if subject not in now:
            found.append(f"{subject}: is gone")
        elif subject.startswith(REQUIRED):
            found += [f"{subject}: gained {word}" for word in sorted(now[subject] - words)]
        else:
            found += [f"{subject}: lost {word}" for word in sorted(words - now[subject])]
    return found


def merged(earlier: Surface, later: Surface) -> Surface:
    """What the programs of either may rely on."""
    both = earlier | later
    for subject in earlier.keys() & later.keys():
        combine = set.intersection if subject.startswith(REQUIRED) else set.union
        both[subject] = combine(earlier[subject], later[subject])
    return both


def load(path: Path = SNAPSHOT) -> Surface:
    lines = (line.partition(" |") for line in path.read_text("utf-8").splitlines())
    return {subject: set(words.split()) for subject, _, words in lines}


def save(surface: Surface, path: Path = SNAPSHOT) -> None:
    lines = (" ".join([subject, "|", *sorted(surface[subject])]) for subject in sorted(surface))
    path.write_text("\n".join(lines) + "\n", "utf-8")


def _imported(path: str) -> Any:
    try:
        return import_module(path)
    except ModuleNotFoundError as error:
        if not (error.name or "").startswith("mqlite"):
            raise
        return None


def describe_object(name: str, value: Any) -> Iterator[tuple[str, set[str]]]:
    if inspect.isfunction(value) or name in _CONSTRUCTED:
        yield from _signature(name, value)
    if not inspect.isclass(value):
        return
    ours = [base for base in value.__mro__ if base.__module__.startswith("mqlite")]
    members = {
        member
        for base in ours
        for member in (*vars(base), *inspect.get_annotations(base))
        if (not member.startswith("_") or member in _PROTOCOLS)
        and not _INTERNAL.fullmatch(f"{name}.{member}")
    }
    yield f"class {name}", members
    if issubclass(value, mqlite.MqliteError):
        bases = {base.__name__ for base in value.__mro__[1:-3]}
        yield f"error {name}", {f"code={value.code}", f"status={value.status}", *bases}
    for member in members - {*_PROTOCOLS}:
        method = getattr(value, member, None)
        if callable(method) and not inspect.isclass(method):
            yield from _signature(f"{name}.{member}", method)


def _signature(name: str, function: Callable[..., Any]) -> Iterator[tuple[str, set[str]]]:
    """`0:` is a position, `0:queue` its name, `queue` a keyword and `wait=0` its default."""
    words, required = set(), set()
    try:
        signature = inspect.signature(function)
    except ValueError:  # a class without a constructor of its own
        signature = inspect.Signature()
    parameters = [
        each for each in signature.parameters.values() if not re.fullmatch("self|_.*", each.name)
    ]
    for position, parameter in enumerate(parameters):
        if parameter.kind is parameter.VAR_KEYWORD:
            words |= _keywords(parameter, function)
        elif parameter.kind is parameter.VAR_POSITIONAL:
            words.add("*")
        else:
            by_position = parameter.kind is not parameter.KEYWORD_ONLY
            if by_position:
                words.add(f"{position}:")
            if parameter.kind is not parameter.POSITIONAL_ONLY:
                words.add(parameter.name)
            if parameter.kind is parameter.POSITIONAL_OR_KEYWORD:
                words.add(f"{position}:{parameter.name}")
            if parameter.default is parameter.empty:
                required.add(f"{position}:" if by_position else parameter.name)
            elif parameter.default and isinstance(parameter.default, int | float):
                words.add(f"{parameter.name}={parameter.default:g}")
            elif parameter.default and isinstance(parameter.default, str):
                words.add(f"{parameter.name}={parameter.default}".replace(" ", "_"))
    yield f"call {name}", words
    yield f"{REQUIRED}{name}", required


def _keywords(parameter: inspect.Parameter, function: Callable[..., Any]) -> set[str]:
    """The keys of `**options: Unpack[Options]`. `Options` may be imported for type checkers only."""
    if unpacked := re.search(r"Unpack\[(?:\w+\.)*(\w+)", str(parameter.annotation)):
        function = function.__init__ if inspect.isclass(function) else function
        modules = [module for path, module in sys.modules.items() if path.startswith("mqlite.")]
        for names in (getattr(inspect.unwrap(function), "__globals__", {}), *map(vars, modules)):
            if is_typeddict(options := names.get(unpacked[1])):
                return set(options.__annotations__)
    return set()
