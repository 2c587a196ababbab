"""What `help()` tells users is complete, and its examples run."""

import inspect
import re
import sys
import textwrap

import pytest

import mqlite
from mqlite.tasks.options import EnqueueOptions
from support.examples import processes_in, until_said
from support.patience import PATIENCE_S


def test_using_describes_each_of_its_options():
    # An option counts only at the start of an item, because other items mention it in passing.
    heads = re.findall(r"^- (.*?):", inspect.getdoc(mqlite.Task.using), re.MULTILINE)
    described = set(re.findall(r"`(\w+)`", " ".join(heads)))
    assert EnqueueOptions.__annotations__.keys() - described == set()


def write_example(folder, file):
    """Saves an example of the package's docstring, and returns the worker's command for it."""
    pattern = rf"`(mqlite worker [^`]+)`[^`]*::\n\n(    # {file}\n(?:    .*\n|\n)+)"
    command, source = re.search(pattern, inspect.getdoc(mqlite)).groups()
    (folder / file).write_text(textwrap.dedent(source))
    return [sys.executable, "-m", *command.split()]


@pytest.mark.slow
def test_the_packages_example_of_a_queue_runs(tmp_path):
    worker = write_example(tmp_path, "mail.py")
    with processes_in(tmp_path) as start:
        assert start(sys.executable, "mail.py").wait(PATIENCE_S) == 0
        until_said(start(*worker, PYTHONUNBUFFERED="1"), "mail to ada@example.com")


@pytest.mark.slow
def test_the_packages_example_of_a_task_runs(tmp_path):
    worker = write_example(tmp_path, "tasks.py")
    with processes_in(tmp_path) as start:
        start(*worker)
        caller = start(sys.executable, "tasks.py")
        assert caller.wait(PATIENCE_S) == 0
        assert caller.stdout.read().splitlines()[-1] == "4"
