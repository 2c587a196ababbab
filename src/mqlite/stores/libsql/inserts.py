"""Builds the INSERT statements for a libSQL server, and refuses rows that are too large for it."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from itertools import chain
from typing import Any, Final

import msgspec

from mqlite.engine.operations import Insert, key_column
from mqlite.engine.sizes import utf8_length
from mqlite.errors import MessageTooLarge
from mqlite.stores.libsql.failures import ResponseLost
from mqlite.stores.libsql.hrana import Query
from mqlite.stores.libsql.hrana_json import QueryResult

_MAX_INSERT_ROWS: Final = 500
"""The most rows in one INSERT, since a statement takes at most 32,766 parameters."""
_MAX_ROW_BYTES: Final = 4_990_000
"""The server limits a row to 5,000,000 bytes. The margin is for integer columns and the record's
header."""
_MAX_TEXT_BYTES: Final = 1024 * 1024
"""The limit for a row's text fields, as JSON. A message takes two rows if its body and
properties are stored separately. To return such a message, the server must fit the text fields of
both rows, and the body, into one response."""


def _check_size(row: Sequence[Any]) -> None:
    """Raises MessageTooLarge for a row that the server would refuse, or could store but never
    return. A message that cannot be returned would block the messages behind it forever."""
    texts = [each for each in row if isinstance(each, str)]
    size = sum(map(utf8_length, texts)) + sum(len(each) for each in row if isinstance(each, bytes))
    if size > _MAX_ROW_BYTES or len(msgspec.json.encode(texts)) > _MAX_TEXT_BYTES:
        raise MessageTooLarge(
            f"on libSQL the limit is {_MAX_ROW_BYTES} bytes for body and properties together, and "
            f"{_MAX_TEXT_BYTES} bytes of JSON each for the properties and for the other text fields "
            "of a message"
        )


def insert_queries(insert: Insert) -> list[Query]:
    """Returns the statements that insert `insert.rows`, several rows in each. Raises
    MessageTooLarge."""
    for row in insert.rows:
        _check_size(row)
    row_chunks = [
        insert.rows[start : start + _MAX_INSERT_ROWS]
        for start in range(0, len(insert.rows), _MAX_INSERT_ROWS)
    ]
    return [
        Query(_insert_sql(insert.into.text, insert.values, len(rows)), [*chain.from_iterable(rows)])
        for rows in row_chunks
    ]


def inserted_keys(insert: Insert, results: Sequence[QueryResult]) -> list[int]:
    """Returns the primary keys of the inserted rows, in the order of insertion. RETURNING may list
    the keys in any order. The server assigns them in ascending order, so they only need sorting."""
    keys = sorted(key for result in results for (key,) in result.rows())
    if len(keys) != len(insert.rows):
        raise ResponseLost("invalid libSQL response: it lacks the inserted rows")
    return keys


@cache
def _insert_sql(insert_prefix: str, row_placeholders: str, row_count: int) -> str:
    all_placeholders = ", ".join([row_placeholders] * row_count)
    return f"{insert_prefix}{all_placeholders} RETURNING {key_column(insert_prefix)}"
