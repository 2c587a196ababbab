"""COVERAGE.md names tests that exist, each behaviour once and by a test."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

TESTS = Path(__file__).parent.parent
ROWS = [
    [cell.strip() for cell in line.strip("|").split("|")]
    for line in (TESTS / "COVERAGE.md").read_text().splitlines()
    if line.startswith("| ") and not line.startswith("| behaviour |")
]
NAMED = [name for row in ROWS for name in re.findall(r"`([\w/]+\.py::\w+)`", row[1])]


@pytest.mark.parametrize("named", sorted(set(NAMED)))
def test_every_test_named_exists(named: str) -> None:
    file, _, name = named.partition("::")
    defined = rf"^\s*(async )?def {name}\(|^{name} = \w+\.TestCase"
    assert re.search(defined, (TESTS / file).read_text(), re.MULTILINE)


def test_every_behaviour_names_a_test() -> None:
    assert len(NAMED) > 250
    assert [behaviour for behaviour, tests in ROWS if "::" not in tests] == []


def test_no_behavior_or_test_is_listed_twice() -> None:
    behaviours = [behaviour for behaviour, _ in ROWS]
    assert sorted(behaviours) == sorted(set(behaviours))
    assert sorted(NAMED) == sorted(set(NAMED))
