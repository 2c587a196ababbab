"""Runs a page's examples in order, as one program, and checks the output that the page shows.

| In the page        | What happens                                                        |
|--------------------|---------------------------------------------------------------------|
| ```python run      | It runs. After a first line like `# shop/app.py`, it is that file.  |
| ```pycon run       | It runs as a doctest.                                               |
| ```console run     | Each `$ mqlite` command runs, and must print the lines below it.    |
| ```text run        | The due jobs run. The page must have printed this by then.          |
| <!-- run: code --> | It runs, but readers do not see it: set-up and assertions.          |

In shown output, `...` matches anything, and UUIDs and times may differ.
"""

from __future__ import annotations

import doctest
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest.mock import patch

import pytest

import mqlite
from mqlite import testing
from mqlite.clock import SystemClock
from support.patience import PATIENCE_S

from . import stand_ins

_BLOCK = re.compile(r"^```(\w+) run\n(.*?)^```$|^<!-- run:\s(.*?)-->$", re.MULTILINE | re.DOTALL)
_VARYING = re.compile(r"\w{8}(-\w{4}){3}-\w{12}|\d{4}-\d\d-\d\d[T ][\d:.,+]+Z?|[\d.]+ m?s$", re.M)


def check_output(shown: str, printed: str) -> None:
    want, got = (_VARYING.sub("*", text) for text in (shown, printed))
    flags = doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE
    if not doctest.OutputChecker().check_output(want, got, flags):
        raise AssertionError(f"the page shows:\n{shown}\nbut the output is:\n{printed}")


class Program:
    """A page whose examples set up all that they need."""

    def __init__(self, stack: ExitStack, read_output: Callable[[], str]) -> None:
        self.stack = stack
        self.read_output = read_output
        self.names: dict[str, Any] = {"__name__": "__main__"}
        self.environment = {k: v for k, v in os.environ.items() if "MQLITE_" not in k}
        self._opened: list[object] = []

    def run(self, text: str, path: str) -> None:
        for block in _BLOCK.finditer(text):
            language, group = block[1], 2 if block[1] else 3
            source, line = block[group], text.count("\n", 0, block.start(group))
            if language == "pycon":
                self._run_doctest(source, path, line)
            elif language == "console":
                for part in re.split(r"^\$ ", source, flags=re.MULTILINE)[1:]:
                    self._check_command(*part.split("\n", 1))
            elif language == "text":
                testing.work(self.names["app"])
                check_output(source, self.read_output())
            elif name := re.match(r"# (\w+/\w+\.py)\n", source):
                Path(name[1]).parent.mkdir(exist_ok=True)
                Path(name[1]).write_text(source)
            else:
                if language:
                    self.declare(source)
                # The padding makes tracebacks show the page's line numbers.
                self.execute("\n" * line + source, path)

    def execute(self, source: str, path: str = "<set-up>") -> None:
        try:
            exec(compile(source, path, "exec", dont_inherit=True), self.names)
        finally:
            for value in list(self.names.values()):
                if isinstance(value, mqlite.App | mqlite.Embedded) and value not in self._opened:
                    self._opened.append(value)
                    self.adopt(value)

    def declare(self, source: str) -> None:
        """Is called with each Python block that the reader sees."""

    def adopt(self, opened: mqlite.App | mqlite.Embedded) -> None:
        """Is called with each app or queue that an example has created."""
        self.stack.callback(opened.close)

    def command(self, typed: str) -> str:
        """Returns what a command prints. For a worker, that is its log until it is idle."""
        words = shlex.split(typed)
        if words[0] == "export":
            self.environment.update(word.split("=", 1) for word in words[1:])
            return ""
        is_worker = words[1] == "worker"
        done = subprocess.run(
            [sys.executable, "-m", *words, *(["--until-empty"] if is_worker else [])],
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=3 * PATIENCE_S,
        )
        assert done.returncode == 0, f"{typed}: {done.stderr}"
        return done.stderr if is_worker else done.stdout

    def _check_command(self, typed: str, shown: str) -> None:
        printed = self.command(typed)
        if typed.startswith("mqlite worker"):
            # Several processes write the log, in any order, and the page shows only some lines.
            for line in shown.splitlines():
                check_output(f"...{line}\n...", printed)
        else:
            check_output(shown, printed)

    def _run_doctest(self, source: str, path: str, line: int) -> None:
        test = doctest.DocTestParser().get_doctest(source, {}, "example", path, line)
        test.globs = self.names
        report: list[str] = []
        runner = doctest.DocTestRunner(verbose=False, optionflags=doctest.ELLIPSIS)
        runner.run(test, out=report.append, clear_globs=False)
        assert not report, "".join(report)


class TasksModule(Program):
    """A page whose examples form the module `tasks`, which gives the tasks their default names."""

    def __init__(self, stack: ExitStack, read_output: Callable[[], str]) -> None:
        super().__init__(stack, read_output)
        module = ModuleType("tasks")
        stack.enter_context(pytest.MonkeyPatch.context()).setitem(sys.modules, "tasks", module)
        self.names = vars(module)
        self.names["command"] = self.command


class WorkerGuide(TasksModule):
    """A page whose jobs run in a real worker, which imports the page's Python blocks."""

    def declare(self, source: str) -> None:
        with open("tasks.py", "a") as file:
            print(source, file=file)


class Guide(TasksModule):
    """A page that assumes an `app` and the stand-ins. Its jobs run inline, on a stopped clock."""

    def __init__(self, stack: ExitStack, read_output: Callable[[], str]) -> None:
        super().__init__(stack, read_output)
        # An outbox stamps messages with the real time. They are due only if this clock is ahead.
        clock = testing.ManualClock(SystemClock().now() + 3_600_000)
        self._mq = stack.enter_context(mqlite.open(stand_ins.DATABASE, clock=clock))
        self._broker_url = ""
        self.names.update(stack.enter_context(stand_ins.application()))
        self.names.update(work=lambda: testing.work(self.names["app"]), fails=_wait_for_failure)
        self.execute('import mqlite; app = mqlite.App("jobs.db")')

    def adopt(self, opened: mqlite.App | mqlite.Embedded) -> None:
        if isinstance(opened, mqlite.App):
            self.stack.enter_context(testing.open_app(opened, self._mq))

    def command(self, typed: str) -> str:
        if "--app" in typed or typed.startswith("export "):
            return super().command(typed)
        assert self.environment.get("MQLITE_DB") == "jobs.db", f"{typed} uses the wrong database"
        # No other process can open a file that has a test clock, so commands go through a broker.
        if not self._broker_url:
            self._broker_url = self.stack.enter_context(self._mq.serving(tokens="off"))
        with patch.dict(self.environment, MQLITE_ENDPOINT=self._broker_url):
            return super().command(typed)


def _wait_for_failure(job: mqlite.TaskJob[Any]) -> mqlite.Job:
    with pytest.raises(mqlite.JobFailed) as failure:
        job.result()
    return failure.value.job
