"""Rewrites the JSON lists that a server would misread or refuse.

Turso's `json_each` does not decode escapes, and in an IN it takes texts such as "12" for numbers.
sqld refuses a parameter over 5 MB, and a statement with more than 32,766 parameters. So each text
gets a prefix and percent escapes, which SQL removes again, and a long list is split into a few
parameters.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from typing import Any, Final

_LIST: Final = re.compile(r"json_each\(\?\)(?!\s+AS\b)")
_MISREAD: Final = re.compile(r'\\|"[-+.\deE ]+"')
_ESCAPED: Final = re.compile(r'[\x00-\x1f"\\%]')
_PART_CHARS: Final = 1_000_000
"""The most characters in one parameter. A character takes up to four bytes."""
_NESTED: Final = 12
"""The most nested calls of `replace`, because the stack of SQLite's parser is small."""


def with_plain_lists(sql: str, params: Sequence[Any]) -> tuple[str, Sequence[Any]]:
    """Returns an equivalent statement and parameters, with the problematic lists rewritten."""
    if "json_each(?)" not in sql:
        return sql, params
    rewritten = False
    for found in reversed([*_LIST.finditer(sql)]):
        index = sql.count("?", 0, found.start())
        listed = params[index]
        if listed.startswith('["') and (len(listed) > _PART_CHARS or _MISREAD.search(listed)):
            table, parts = _table_of_texts(json.loads(listed))
        elif len(listed) > _PART_CHARS and listed[1].isdigit():
            table, parts = _table_of("value", listed[1:-1].split(","))
        else:
            continue
        sql = f"{sql[: found.start()]}({table}) AS texts{sql[found.end() :]}"
        params, rewritten = (*params[:index], *parts, *params[index + 1 :]), True
    if rewritten:  # in a correlated subquery, Turso finds the column only by its full name
        sql = sql.replace("line = value", "line = texts.value")
    return sql, params


def _table_of_texts(texts: Sequence[str]) -> tuple[str, list[str]]:
    """Returns a query that yields the texts as `value`, and its parameters."""
    codes: set[int] = set()

    def escape(found: re.Match[str]) -> str:
        codes.add(ord(found[0]))
        return f"%{ord(found[0]):02x}"

    items = [f'"/{_ESCAPED.sub(escape, text)}"' for text in texts]
    table, parts = _table_of("substr(value, 2)", items)
    ordered = sorted(codes, key=lambda code: code == ord("%"))
    for at in range(0, len(ordered), _NESTED):
        value = "value"
        for code in ordered[at : at + _NESTED]:
            value = f"replace({value}, '%{code:02x}', char({code}))"
        table = f"SELECT {value} AS value FROM ({table})"
    return table, parts


def _table_of(value: str, items: Sequence[str]) -> tuple[str, list[str]]:
    parts = [*_parts(items)]
    return " UNION ALL ".join([f"SELECT {value} AS value FROM json_each(?)"] * len(parts)), parts


def _parts(items: Sequence[str]) -> Iterator[str]:
    first = size = 0
    for at, item in enumerate(items):
        if size and size + len(item) > _PART_CHARS:
            yield f"[{','.join(items[first:at])}]"
            first, size = at, 0
        size += len(item) + 1
    yield f"[{','.join(items[first:])}]"
