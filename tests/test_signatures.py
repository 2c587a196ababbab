"""Operations have full signatures and docstrings for editors, type checkers and `help`."""

from __future__ import annotations

import inspect
import subprocess
import sys
from collections.abc import Callable, Iterator
from importlib import import_module
from pathlib import Path
from pkgutil import iter_modules
from typing import Any, get_overloads

import pytest

import mqlite
from mqlite import embedded, requests
from mqlite.requests import maintenance
from released.surface import DOCUMENTED

ROOT = Path(__file__).parents[1]
HELPERS = {
    *("find_schedule", "add_similar_names", "finish_replay", "create_if_missing"),
    *("store_together", "send_discardable", "get_cause"),
}
OPERATIONS = {
    name: ask
    for module in iter_modules(requests.__path__, f"{requests.__name__}.")
    for name, ask in vars(import_module(module.name)).items()
    if inspect.isfunction(ask)
    and ask.__module__ == module.name
    and str(inspect.signature(ask).return_annotation).startswith(("RequestGenerator[", "Request["))
    and not name.startswith("_")
    and name not in HELPERS
    and not module.name.endswith(("current_messages", "name_checks", "task_facts"))
}
HANDLES = (mqlite.Embedded, mqlite.AsyncEmbedded, mqlite.Client, mqlite.AsyncClient)


def shape(function: Callable[..., Any], skip: int = 0) -> list[tuple[str, Any, Any]]:
    parameters = [*inspect.signature(function).parameters.values()][skip:]
    return [(each.name, each.kind, each.default) for each in parameters]


def test_the_operations_are_found() -> None:
    assert {"send", "receive", "complete", "create_queue", "observe", "list_keys"} <= set(
        OPERATIONS
    )
    assert len(OPERATIONS) > 30


@pytest.mark.parametrize("handle", HANDLES)
@pytest.mark.parametrize("name", OPERATIONS)
def test_every_handle_has_the_signature_and_docstring_of_each_operation(
    handle: type, name: str
) -> None:
    ask = OPERATIONS[name]
    if ask.__module__ == maintenance.__name__ and handle in (mqlite.Client, mqlite.AsyncClient):
        assert not hasattr(handle, name)
        return
    method = getattr(handle, name)
    assert shape(method, skip=1) == shape(ask)
    assert method.__name__ == name
    assert method.__doc__ == ask.__doc__ != None  # noqa: E711
    assert "RequestGenerator" not in str(inspect.signature(method))


@pytest.mark.parametrize("kind", [mqlite.Message, mqlite.AsyncMessage, mqlite.Delivery])
@pytest.mark.parametrize("name", ["complete", "abandon", "release", "reject", "defer", "renew"])
def test_a_message_knows_its_lease(kind: type, name: str) -> None:
    assert shape(getattr(kind, name), skip=1) == shape(OPERATIONS[name], skip=3)


PROGRAM = """
# pyright: reportUnusedCoroutine=error
import mqlite

workers = mqlite.Workers()

@workers.worker("numbers", type=int)
def declared(number: int) -> str:
    return str(number)

@workers.worker("texts", type=int)
async def declared_async(number: int) -> str:
    return str(number)

async def program(mq: mqlite.MQ, queue: mqlite.AsyncMQ) -> None:
    number: int = mq.send("q", "x", subject="s", at="5s")
    message = mq.receive("q", wait=5)[0]
    message.abandon("5s", snooze=True)
    text: str = (await queue.receive("q"))[0].text
    counts: mqlite.QueueStats = await queue.stats("q")
    mq.send("q", json={"id": 1}, delay="5s")
    with mqlite.open().transaction() as tx:
        tx.complete("q", *message.lease)
        sent: int = declared.send(tx, 5, subject="s")
    sent = await declared.send(queue, 5, delay="5s")
    declared.send(mq, 5)
    result: str = declared(5)
    result = declared.call(mq, 5, timeout="5s")
    result = await declared_async.call(queue, 5)
"""
MISTAKES = {
    'mq.abandon("q", 1, "token", snoze=True)': "snoze",
    'mq.send("q", "x", subjekt="s")': "subjekt",
    'number = mq.stats("q")': "QueueStats",
    'mq.create_queue("q", lock_duratio="1m")': "lock_duratio",
    "mq.receive(5)": "int",
    'await queue.peek("q", state="lost")': "lost",
    'declared.send(mq, "five")': "five",
    'await declared.send(queue, "five")': "five",
    "declared.send(mq, 5, dela=5)": "dela",
    "number = declared.call(mq, 5)": "str",
    "number = await declared_async.call(queue, 5)": "str",
    "declared.send(queue, 5)": "await",
    "workers.prepare(queue)": "await",
}
CALL_WITHOUT_ARGUMENTS = """\
# mypy: allow-any-generics
# pyright: standard
import asyncio, typing
T = typing.TypeVar("T")
def call(function: typing.Callable[..., T]) -> T: return function()
"""
CHECKERS = {
    "mypy": ["--strict", "--no-incremental"],
    "basedpyright": ["--level", "error", "--pythonpath", sys.executable],
}


def public_functions() -> Iterator[tuple[str, str, str, Any]]:
    """Yields the module, class (or ""), name and value of each public function and method."""
    exported = DOCUMENTED | {
        "mqlite.embedded": " ".join(embedded.__all__),
        "mqlite.tasks.async_handle": "AppAsyncHandle",
    }
    for module, names in exported.items():
        for name in names.split():
            value = getattr(import_module(module), name)
            if inspect.isclass(value):
                for method, function in inspect.getmembers(value, inspect.isfunction):
                    if not method.startswith("_"):
                        yield module, name, method, function
            elif inspect.isfunction(value):
                yield module, "", name, value


def test_nothing_is_declared_as_a_mere_awaitable() -> None:
    """This covers the methods that are async only with an async handle."""
    assert not [
        (owner, name)
        for _, owner, name, function in public_functions()
        for variant in (function, *get_overloads(function))
        if "Awaitable" in str(inspect.signature(variant).return_annotation)
    ]


def refused_lines(checker: str, program: str, folder: Path) -> dict[str, str]:
    """Returns the checker's error for each line of the program that has one."""
    file = folder / "program.py"
    file.write_text(program)
    command = [Path(sys.executable).with_name(checker), *CHECKERS[checker], file]
    output = subprocess.run(command, cwd=folder, capture_output=True, text=True).stdout
    lines = program.splitlines()
    return {
        lines[int(line.split(":")[1]) - 1].strip(): line
        for line in output.splitlines()
        if ": error" in line or " - error" in line
    }


@pytest.mark.slow
@pytest.mark.parametrize("checker", CHECKERS)
def test_type_checkers_see_every_signature(checker: str, tmp_path: Path) -> None:
    program = PROGRAM + "".join(f"    {mistake}\n" for mistake in MISTAKES)
    refused = refused_lines(checker, program, tmp_path)
    assert refused.keys() == MISTAKES.keys(), refused


@pytest.mark.slow
@pytest.mark.parametrize("checker", CHECKERS)
def test_every_async_method_can_be_a_task_and_must_be_awaited(checker: str, tmp_path: Path) -> None:
    program, unawaited = CALL_WITHOUT_ARGUMENTS, set()
    for number, (module, owner, name, function) in enumerate(public_functions()):
        if inspect.iscoroutinefunction(function):
            call = f"call({owner or module}.{name})"
            parameter = f"{owner}: {module}.{owner}" if owner else ""
            program += f"import {module}\nasync def use{number}({parameter}) -> None:\n"
            program += f"    await asyncio.create_task({call})\n    {call}\n"
            unawaited.add(call)
    assert {"call(AsyncMQ.send)", "call(AsyncMessage.renew)", "call(Task.aenqueue)"} <= unawaited
    assert refused_lines(checker, program, tmp_path).keys() == unawaited
