"""Runs the examples of each page; `runner.py` says how they are marked."""

from __future__ import annotations

import re
from contextlib import ExitStack

import pytest

from . import pages
from .runner import Guide, Program, TasksModule, WorkerGuide

DOCS = sorted(path.relative_to(pages.ROOT).as_posix() for path in pages.ROOT.glob("docs/**/*.md"))
GUIDES = {
    "docs/jobs.md": Guide,
    "docs/first-queue.md": TasksModule,
    "docs/live.md": Guide,
    "docs/operations.md": Guide,
    "docs/rate-limits.md": Guide,
    "docs/retries.md": Guide,
    "docs/schedules.md": Guide,
    "docs/step-errors.md": Guide,
    "docs/steps.md": Guide,
    "docs/task-reference.md": Guide,
    "docs/tasks.md": Guide,
    "docs/transactions.md": Guide,
    "docs/unique-jobs.md": Guide,
    "docs/workers.md": WorkerGuide,
    "docs/workflows.md": Guide,
}


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)

    def run(kind, text, path="page.md"):
        with ExitStack() as stack:
            kind(stack, lambda: capsys.readouterr().out).run(text, path)

    return run


@pytest.mark.parametrize(
    "page",
    [
        pytest.param(page, marks=[pytest.mark.slow] if "```console run" in pages.text(page) else [])
        for page in ["README.md", *(p for p in DOCS if any(pages.programs(p)))]
    ],
)
def test_snippets_run(page, run):
    assert any(pages.programs(page)), f"{page} has no snippet to run"
    run(GUIDES.get(page, Program), pages.text(page), str(pages.ROOT / page))


@pytest.mark.parametrize(
    "text",
    [
        "```pycon run\n>>> 1 + 1\n'wrong'\n```",
        "```text run\nwrong\n```",
        "<!-- run: assert False, 'wrong' -->",
        pytest.param(
            "```console run\n$ export MQLITE_DB=jobs.db\n$ mqlite version\nwrong\n```",
            marks=pytest.mark.slow,
        ),
    ],
    ids=["pycon", "text", "hidden", "console"],
)
def test_a_wrong_example_fails(text, run):
    with pytest.raises(AssertionError, match="wrong"):
        run(Guide, text)


def test_the_guides_show_no_scaffolding():
    shown = {page: "".join(pages.programs(page)) for page in GUIDES}
    assert [page for page in shown if re.search(r"\bassert\b|\btesting\b", shown[page])] == []
