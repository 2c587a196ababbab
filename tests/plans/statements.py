"""Every SQL statement of the engine, found by itself: a new one cannot be forgotten."""

from __future__ import annotations

import importlib
import inspect
import pkgutil
import re
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from functools import cache
from importlib import resources
from typing import Any, Final

from msgspec.structs import replace

import mqlite.engine
from mqlite.engine.migrations import CREATE_LEDGER_TABLES
from mqlite.engine.statements import Sql

from .hot import COLD, COLD_MODULES

_NO_TABLE: Final = ("(subquery", "CONSTANT ROW")
_SUBQUERY: Final = ("CO-ROUTINE", "MATERIALIZE")


def declared() -> dict[str, Sql]:
    """The module-level SQL constants of the engine by `module.NAME`; those in a tuple or a
    dictionary by `module.NAME[key]`; `module.NAME + OTHER` for an INSERT up to VALUES with each
    of the rows that its module has for it."""
    found: dict[str, Sql] = {}
    for module, source in sources().items():
        made = _made_in(module, source)
        short = module.rpartition(".")[2]
        for name, sql in made.items():
            if not isinstance(sql, Sql):
                continue
            if sql.text.rstrip().endswith("VALUES"):
                for each, text in _with_rows(name, sql.text, made):
                    found[f"{short}.{each}"] = replace(sql, text=text)
            else:
                found[f"{short}.{name}"] = sql
    return found


@cache
def statements() -> dict[str, str]:
    """The text that SQLite gets for each of them."""
    return {name: sql.text for name, sql in declared().items()}


@cache
def hot_plans() -> dict[str, list[str]]:
    """The accesses of each hot statement in a new database. They are the same in every supported
    SQLite, because `sort` is left out: newer versions know more often that rows are in order."""
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.executescript(CREATE_LEDGER_TABLES + schema())
        return {
            name: [access for access in accesses(connection, sql) if access != "sort"]
            for name, sql in sorted(statements().items())
            if name not in COLD and name.partition(".")[0] not in COLD_MODULES
        }


def sources() -> dict[str, str]:
    """The text of each module of the engine, by its full name."""
    found = pkgutil.walk_packages(mqlite.engine.__path__, "mqlite.engine.")
    return {
        module.name: inspect.getsource(importlib.import_module(module.name))
        for module in found
        if not module.ispkg
    }


def _made_in(module: str, source: str) -> dict[str, Any]:
    """The constants of a module, without those it imports."""
    return {
        f"{name}{suffix}": each
        for name, value in vars(importlib.import_module(module)).items()
        if f"\n{name}: Final" in source
        for suffix, each in _members(value)
    }


def _with_rows(name: str, into: str, made: dict[str, Any]) -> Iterator[tuple[str, str]]:
    rows = {
        other: text
        for other, text in made.items()
        if isinstance(text, str) and re.match(r"\(\s*\?", text)
    }
    for other, row in rows.items():
        yield f"{name} + {other}", f"{into} {row}"
    if not rows:
        columns = into[into.index("(") :].count(",") + 1
        yield name, f"{into} ({', '.join('?' * columns)})"


def _members(value: Any) -> Iterator[tuple[str, Any]]:
    if isinstance(value, dict):
        yield from ((f"[{key}]", each) for key, each in value.items())
    elif isinstance(value, tuple):
        yield from ((f"[{index}]", each) for index, each in enumerate(value))
    else:
        yield "", value


def migrations() -> dict[str, str]:
    """The scripts that make the schema, by name, in order."""
    files = resources.files("mqlite.engine.migrations").iterdir()
    found = {file.name: file.read_text() for file in files if file.name.endswith(".sql")}
    return dict(sorted(found.items()))


def schema() -> str:
    return "\n".join(migrations().values())


def plan(connection: sqlite3.Connection, sql: str) -> list[str]:
    """The lines of the query plan. What is bound does not matter to it."""
    numbered = {int(number) for number in re.findall(r"\?(\d+)", sql)}
    values = (0,) * (max(numbered) if numbered else sql.count("?"))
    rows = connection.execute(f"EXPLAIN QUERY PLAN {sql}", values)
    return [row[3] for row in rows]


def accesses(connection: sqlite3.Connection, sql: str) -> list[str]:
    """How the statement reaches its rows, without repetition: `INDEX (what is sought)`,
    `rowid (...)` or `key (...)` for the table itself, `walk INDEX` for one that is read from its
    start, `scan TABLE`, and `sort`. To read the rows of a subquery is none: how these were found
    counts."""
    lines = plan(connection, sql)
    subqueries = {
        f"scan {name}"
        for verb, _, name in (line.partition(" ") for line in lines)
        if verb in _SUBQUERY
    }
    found: list[str] = []
    for line in lines:
        access = _access(line)
        if access and access not in found and access not in subqueries:
            found.append(access)
    return found


def _access(line: str) -> str:
    if "TEMP B-TREE" in line:
        return "sort"
    verb, _, rest = line.replace("COVERING ", "").partition(" ")
    if verb not in ("SEARCH", "SCAN") or "VIRTUAL TABLE" in rest or rest.startswith(_NO_TABLE):
        return ""
    table, _, how = rest.partition(" USING ")
    if not how or how.startswith("AUTOMATIC"):  # SQLite builds such an index from a scan.
        return f"scan {table}"
    how = how.replace("INTEGER PRIMARY KEY", "rowid").replace("PRIMARY KEY", "key")
    how = how.removeprefix("INDEX ").replace(" AND rowid=?", "").removesuffix(" LEFT-JOIN")
    # A search is no seek if it has no condition, or tries each value of the first column.
    if verb == "SCAN" or "(" not in how or "ANY(" in how:
        return f"walk {how.split()[0]}"
    return how
