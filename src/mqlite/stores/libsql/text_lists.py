"""Turso's `json_each` does not decode escapes, and in an IN it takes texts such as "12" for numbers."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from typing import Any, Final

_LIST: Final = "IN (SELECT value FROM json_each(?))"
_MISREAD: Final = re.compile(r'\\|"[-+.\deE ]+"')


def with_plain_lists(sql: str, params: Sequence[Any]) -> tuple[str, Sequence[Any]]:
    """The statement, with a parameter for each text of a list that would be misread."""
    at = len(sql)
    while (at := sql.rfind(_LIST, 0, at)) >= 0:
        index = sql.count("?", 0, at)
        if _MISREAD.search(params[index]):
            texts = json.loads(params[index])
            sql = f"{sql[:at]}IN ({', '.join('?' * len(texts))}){sql[at + len(_LIST) :]}"
            params = (*params[:index], *texts, *params[index + 1 :])
    return sql, params
