"""Runs the blocks that each page fences as `python run`, in order, as one program."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from mqlite import App, Embedded

from . import pages

DOCS = sorted(path.relative_to(pages.ROOT).as_posix() for path in pages.ROOT.glob("docs/**/*.md"))


@pytest.mark.parametrize("page", ["README.md", *(p for p in DOCS if any(pages.programs(p)))])
def test_snippets_run(page: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    programs = list(pages.programs(page))
    assert programs, f"{page} has no snippet to run"
    names: dict[str, Any] = {"__name__": "__main__"}
    try:
        for program in programs:
            exec(compile(program, str(pages.ROOT / page), "exec"), names)
    finally:
        for value in names.values():
            if isinstance(value, App | Embedded):
                value.close()
