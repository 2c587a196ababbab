"""Rewrites the JSON list parameters that a libSQL server would misread or refuse.

mqlite passes a list as one JSON parameter, which the SQL statement reads with `json_each(?)`. Each
of the two libSQL servers has a problem with such lists:

- Turso, the hosted server, misreads some texts. Inside an IN clause, Turso mistakes a text such as
  "12" for a number, so this module puts "/" before each text: `12` is sent as `/12`. Turso also
  fails to decode JSON escapes, so this module uses percent escapes: `a"b` is sent as `/a%22b`. The
  rewritten SQL removes the "/" and decodes the percent escapes.
- sqld, the self-hosted server, refuses a parameter over 5 MB. So this module splits a long list
  into several shorter lists, each in its own parameter. One parameter for each item would not work,
  because a statement takes at most 32,766 parameters.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from typing import Any, Final

from mqlite.runtime.lazy_regex import lazy_regex

_LIST_PARAMETER: Final = lazy_regex(r"json_each\(\?\d*\)(?!\s+AS\b)")
"""Matches a `json_each(?)` that is not followed by `AS name`. The rewritten SQL adds `AS texts`, so
a list that already has an alias cannot be rewritten."""
_NUMBERED_PARAMETER: Final = lazy_regex(r"\?(\d+)")
_MISREAD_TEXT: Final = lazy_regex(r'\\|"[-+.\deE ]+"')
"""Matches a JSON escape, or a text that looks like a number."""
_NEEDS_ESCAPE: Final = lazy_regex(r'[\x00-\x1f"\\%]')
_MAX_PARAMETER_CHARS: Final = 1_000_000
"""The maximum number of characters in one parameter. A character takes up to four bytes, so the
parameter stays below sqld's limit of 5 MB."""
_MAX_NESTED_CALLS: Final = 12
"""The limit for nesting `replace(replace(...))`. Deep nesting overflows SQLite's parser stack."""


def rewrite_list_parameters(sql: str, params: Sequence[Any]) -> tuple[str, Sequence[Any]]:
    """Returns an equivalent statement and parameters, with the problematic lists rewritten."""
    if not _LIST_PARAMETER.search(sql):
        return sql, params
    if numbers := _NUMBERED_PARAMETER.findall(sql):
        # A split list adds parameters, which is simpler without numbers.
        sql, params = _NUMBERED_PARAMETER.sub("?", sql), [params[int(n) - 1] for n in numbers]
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
        # Some statements have `fifo_group = value` in a subquery, where `value` is an item of the
        # list. After the rewrite, Turso resolves it there only if it is qualified with the alias.
        sql = sql.replace("fifo_group = value", "fifo_group = texts.value")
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
    # Decode the percent sign last. For example, the text `%22` is sent as `%2522`. Decoding `%25`
    # first would give `%22`, which a later `replace` could turn into a quote.
    decoding_order = sorted(escaped_codes, key=lambda code: code == ord("%"))
    # Each distinct escape needs one `replace` call. To limit the nesting, split the calls into
    # groups, and give each group its own SELECT.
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
