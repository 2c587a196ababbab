"""The page on the architecture names files that exist."""

from __future__ import annotations

import re

import pytest

from . import pages

PAGE = "docs/architecture.md"
PACKAGE = pages.ROOT / "src" / "mqlite"
NAMED = sorted(set(re.findall(r"(?<![\w/.])\w[\w/]*(?:/|\.py)(?!\w)", pages.text(PAGE))))


def test_the_page_names_every_package() -> None:
    rooms = {f"{part.name}/" for part in PACKAGE.iterdir() if (part / "__init__.py").exists()}
    assert rooms <= set(NAMED)


@pytest.mark.parametrize("name", NAMED)
def test_every_path_on_the_page_exists(name: str) -> None:
    assert (PACKAGE / name).exists() or (pages.ROOT / name).exists()


def test_the_example_of_an_operation_is_the_real_one() -> None:
    [example] = re.findall(r"```python\n(.*?)```", pages.text(PAGE), re.DOTALL)
    assert example in (PACKAGE / "engine/messages/send.py").read_text("utf-8")


@pytest.mark.costly
def test_every_use_of_interpreter_internals_is_listed() -> None:
    internal = re.compile(
        r"\b(sys|asyncio|subprocess)\._[a-z]|^ *import _[a-z]|\bsetswitchinterval\(", re.MULTILINE
    )
    users = {
        file.relative_to(PACKAGE).as_posix()
        for file in PACKAGE.rglob("*.py")
        if internal.search(file.read_text("utf-8"))
    }
    listed = set(re.findall(r"`([\w/]+\.py)`", pages.text("docs/dependencies.md")))
    assert "runtime/interrupts.py" in users
    assert users - listed == set()
    assert [name for name in listed if not (PACKAGE / name).exists()] == []
