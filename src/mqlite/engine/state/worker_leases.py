"""Recognizes the leases of workers, by a mark in their lock tokens.

A worker renews its leases automatically. They differ from the leases of a plain receive in three
ways:

- After the deadline, the worker can still renew the lease or settle the message, until background
  maintenance takes the message back.
- Maintenance does not take the message back while the worker cannot renew because the database is
  locked.
- A job that is canceled while it runs still counts toward its concurrency limit, until the worker
  has stopped it.

A second mark is for the lease of a follower; see `messages/claiming/followers.py`.
"""

from __future__ import annotations

from typing import Final

from mqlite.types.messages import FOLLOWER_MARK, FOLLOWER_POSITION

_MARK_POSITION: Final = 24
"""The position of the mark in a token, counted from 1 as in SQL. It lies between the prefix that
identifies the process and the suffix that differs within a batch."""
_MARK: Final = "w"
IS_FOLLOWER_SQL: Final = f"substr(lock_token, {FOLLOWER_POSITION}, 1) = '{FOLLOWER_MARK}'"


def add_follower_mark(token: str) -> str:
    return token[: FOLLOWER_POSITION - 1] + FOLLOWER_MARK + token[FOLLOWER_POSITION:]


def add_worker_mark(token: str) -> str:
    """Returns the token with one character replaced by the mark."""
    return token[: _MARK_POSITION - 1] + _MARK + token[_MARK_POSITION:]


def is_worker_token(token: str) -> bool:
    return token[_MARK_POSITION - 1 : _MARK_POSITION] == _MARK


def held_by_worker_sql(table_prefix: str = "") -> str:
    """Returns the SQL condition that a message has a worker's lease. `table_prefix` is a table
    alias with its dot, such as "m."."""
    return f"substr({table_prefix}lock_token, {_MARK_POSITION}, 1) = '{_MARK}'"


def lease_is_live_sql(now: str = ":now", table_prefix: str = "") -> str:
    """Returns the SQL condition that a locked message's lease can still be renewed or settled.
    `now` is SQL for the current time; for `table_prefix`, see `held_by_worker_sql`."""
    return f"({table_prefix}locked_until > {now} OR {held_by_worker_sql(table_prefix)})"
