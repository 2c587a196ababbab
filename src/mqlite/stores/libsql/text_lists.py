"""Rewrites the JSON list parameters that a libSQL server would misread or refuse.

The engine passes a list as one JSON parameter, which SQL reads with `json_each(?)`. That has two
problems:

- Turso's `json_each` does not decode escapes, and inside an IN it takes texts such as "12" for
  numbers. So each text gets the prefix "/" and percent escapes, which SQL removes again. For
  example, `12` is sent as `/12`, and `a"b` as `/a%22b`.
- sqld, the self-hosted server, refuses a parameter over 5 MB, and a statement with more than 32,766
  parameters. So a long list is split into a few parameters.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from typing import Any, Final

_LIST_PARAMETER: Final = re.compile(r"json_each\(\?\)(?!\s+AS\b)")
"""Matches the use of a list parameter. A use that has its own alias is not rewritten."""
_MISREAD_TEXT: Final = re.compile(r'\\|"[-+.\deE ]+"')
"""Matches a JSON escape, or a text that looks like a number."""
_NEEDS_ESCAPE: Final = re.compile(r'[\x00-\x1f"\\%]')
_MAX_PARAMETER_CHARS: Final = 1_000_000
"""The most characters in one parameter. At up to four bytes each, they stay below sqld's limit."""
_MAX_NESTED_CALLS: Final = 12
"""The most nested calls of `replace`, because the stack of SQLite's parser is small."""


def rewrite_list_parameters(sql: str, params: Sequence[Any]) -> tuple[str, Sequence[Any]]:
    """Returns an equivalent statement and parameters, with the problematic lists rewritten."""
    if "json_each(?)" not in sql:
        return sql, params
    rewritten = False
    # Go backwards, so that a replacement does not move the matches that remain.
    for match in reversed([*_LIST_PARAMETER.finditer(sql)]):
        index = sql.count("?", 0, match.start())  # the list's position in `params`
        json_list = params[index]
        is_text_list = json_list.startswith('["')
        is_too_long = len(json_list) > _MAX_PARAMETER_CHARS
        if is_text_list and (is_too_long or _MISREAD_TEXT.search(json_list)):
            subquery, list_parameters = _select_texts(json.loads(json_list))
        elif is_too_long and _is_number_list(json_list):
            numbers = json_list[1:-1].split(",")
            subquery, list_parameters = _select_items("value", numbers)
        else:
            continue
        sql = f"{sql[: match.start()]}({subquery}) AS texts{sql[match.end() :]}"
        params = (*params[:index], *list_parameters, *params[index + 1 :])
        rewritten = True
    if rewritten:
        # Two statements in `engine/state/fifo.py` compare `line` (a message's FIFO group) with the
        # list's `value` in a correlated subquery. There, Turso needs the column's full name.
        sql = sql.replace("line = value", "line = texts.value")
    return sql, params


def _is_number_list(json_list: str) -> bool:
    return json_list[1].isdigit()


def _select_texts(texts: Sequence[str]) -> tuple[str, list[str]]:
    """Returns a query that yields the texts as `value`, and its parameters."""
    escaped_codes: set[int] = set()

    def escape(match: re.Match[str]) -> str:
        escaped_codes.add(ord(match[0]))
        return f"%{ord(match[0]):02x}"

    items = [f'"/{_NEEDS_ESCAPE.sub(escape, text)}"' for text in texts]
    subquery, list_parameters = _select_items("substr(value, 2)", items)
    # Decode the percent sign last, or it could form a new escape with the following characters.
    decoding_order = sorted(escaped_codes, key=lambda code: code == ord("%"))
    # Each escape that occurs needs one `replace` call. Wrap the query in a further SELECT for each
    # group of calls.
    for start in range(0, len(decoding_order), _MAX_NESTED_CALLS):
        value = "value"
        for code in decoding_order[start : start + _MAX_NESTED_CALLS]:
            value = f"replace({value}, '%{code:02x}', char({code}))"
        subquery = f"SELECT {value} AS value FROM ({subquery})"
    return subquery, list_parameters


def _select_items(expression: str, items: Sequence[str]) -> tuple[str, list[str]]:
    """Returns a query that yields `expression` for each of the JSON `items`, and its parameters."""
    list_parameters = [*_json_lists(items)]
    select_one_list = f"SELECT {expression} AS value FROM json_each(?)"
    return " UNION ALL ".join([select_one_list] * len(list_parameters)), list_parameters


def _json_lists(items: Sequence[str]) -> Iterator[str]:
    """Joins the JSON `items` into lists of about `_MAX_PARAMETER_CHARS` characters at most."""
    start = size = 0
    for index, item in enumerate(items):
        if size and size + len(item) > _MAX_PARAMETER_CHARS:
            yield f"[{','.join(items[start:index])}]"
            start, size = index, 0
        size += len(item) + 1
    yield f"[{','.join(items[start:])}]"
