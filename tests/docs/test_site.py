"""The pages that Sphinx builds: none left out, and in the reference every public name."""

from __future__ import annotations

import re

import mqlite
from mqlite import cli

from . import pages


def test_every_page_is_in_the_navigation() -> None:
    listed = re.findall(r"^[\w-]+$", pages.text("docs/index.md"), re.MULTILINE)
    found = [page.stem for page in (pages.ROOT / "docs").glob("*.md")]
    assert sorted([*listed, "index"]) == sorted(found)


def test_the_reference_has_every_public_name_once() -> None:
    api = "".join(page.read_text() for page in pages.ROOT.glob("docs/api/*.md"))
    named = re.findall(r"^\.\. auto\w+:: mqlite\.(\w+)$", api, re.MULTILINE)
    assert sorted(named) == sorted(mqlite.__all__)


def missing_from_manual(names):
    manual = "".join(page.read_text() for page in pages.ROOT.glob("docs/**/*.md"))
    return sorted(set(names) - set(re.findall(r"[\w-]+", manual)))


def test_the_manual_has_every_flag_by_its_whole_name(capsys) -> None:
    for name, entry in cli.COMMANDS.items():
        if entry.target:
            assert cli.main([*name.split(), "--help"]) == 0
    helps = capsys.readouterr().out
    django = pages.text("src/mqlite/integrations/django/management/commands/mqlite_worker.py")
    flags = set(re.findall(r"(?<![\w-])--\w[\w-]*", helps + django))
    assert {"--exclude-queue", "--expires-at-ms", "--backend"} <= flags
    assert missing_from_manual(flags) == []


def test_the_manual_has_every_environment_variable_by_its_whole_name() -> None:
    source = "".join(file.read_text() for file in pages.ROOT.glob("src/mqlite/**/*.py"))
    ours = re.findall(r'"(_?MQLITE_[A-Z_]*[A-Z])"', source)
    read = re.findall(r'environ(?:\.get\(|\[)"([A-Z_]+)"', source)
    tested = re.findall(r'"([A-Z_]+)" (?:not )?in os\.environ', source)
    variables = {*ours, *read, *tested}
    assert {"MQLITE_DLQ_MAX_BYTES", "PGPORT", "NO_COLOR"} <= variables
    assert missing_from_manual(variables) == []


def test_every_example_is_described() -> None:
    described = re.findall(r"\]\(\.\./examples/([\w.]+)\)", pages.text("docs/examples.md"))
    found = [file.name for file in (pages.ROOT / "examples").iterdir() if file.is_file()]
    assert sorted(described) == sorted(found)


def test_the_go_names_map_to_names_that_exist() -> None:
    _, tables = pages.text("docs/compatibility.md").split("## Go names in Python")
    owners = {
        "mqlite": mqlite,
        "mq": mqlite.Embedded,
        "tx": mqlite.Transaction,
        "message": mqlite.Message,
    }
    named = re.findall(rf"\b({'|'.join(owners)})\.(\w+)", tables)
    assert [name for owner, name in named if not hasattr(owners[owner], name)] == []
