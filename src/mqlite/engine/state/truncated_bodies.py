"""Truncates bodies in SQL, so that a peek with `body_bytes` reads only what it returns.

Such a page still ends by the size of the whole bodies, because the database may have to load them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from mqlite.engine.content import BODY_SQL
from mqlite.engine.operations import Row
from mqlite.engine.sizes import count_rows_fitting_response
from mqlite.engine.statements import dialects
from mqlite.serialization.secret_values import MARK, TASK_BODY_STARTS
from mqlite.types.messages import PeekedMessage

MAX_BODY_BYTES: Final = 2**30
"""The highest `body_bytes`. No database stores a larger body, and `substr` takes only 32 bits."""


def _of_body(expression: str) -> str:
    """Returns SQL that evaluates an expression of a message's `body`, wherever that is stored."""
    return (
        f"CASE WHEN payload_id IS NULL THEN {expression} "
        f"ELSE (SELECT {expression} FROM mqlite_payloads AS p WHERE p.id = payload_id) END"
    )


# SQLite's `substr` of an empty body is NULL.
_BODY_START: Final = _of_body("coalesce(substr(body, 1, CAST(:body_bytes AS INTEGER)), body)")
_IS_TASK_BODY: Final = " OR ".join(
    f"substr(body, 1, {len(start)}) = "
    + dialects(f"X'{start.hex()}'", postgres=f"decode('{start.hex()}', 'hex')")
    for start in TASK_BODY_STARTS
)
_FIND_SECRET: Final = _of_body(
    f"CASE WHEN {_IS_TASK_BODY} THEN instr(body, X'{MARK.hex()}') ELSE 0 END"
)
"""The SQL equivalent of `has_marked_secret`, with 0 for false."""


def select_list(column_list: str) -> str:
    """Changes a select list to truncate the body to the parameter `body_bytes`, and appends the
    columns for `describe_whole_body`. Searching a body for secrets is slow, so the statement does
    that only if the parameter `find_secrets` is 1."""
    return f"""{column_list.replace(BODY_SQL, _BODY_START)},
           body_size, CASE WHEN :find_secrets = 1 THEN {_FIND_SECRET} ELSE 0 END"""


def describe_whole_body(message: PeekedMessage, row: Row) -> None:
    """Fills in what the truncated body cannot show, from a row of `select_list`."""
    *_, message.body_size, secret_position = row
    message.sensitive |= secret_position > 0


def fit_page(sizes: Sequence[Row], max_bytes: int, body_bytes: int) -> list[tuple[int, int]]:
    """Takes the id, size and body size of each message. Returns the id of each message that fits
    into `max_bytes`, and its size after truncation. A `body_bytes` of 0 truncates nothing."""
    count, _ = count_rows_fitting_response([(id_, size) for id_, size, _ in sizes], max_bytes)
    return [
        (id_, size - max(body_size - body_bytes, 0) if body_bytes else size)
        for id_, size, body_size in sizes[:count]
    ]
