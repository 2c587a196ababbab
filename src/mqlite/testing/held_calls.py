"""Stores the mqlite calls that a test makes inside an application's transaction.

`mqlite.testing.sessions` holds such calls back, and sends them when the transaction commits. They
are grouped by savepoint here, so that rolling back a savepoint drops only the calls made in it.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from mqlite.errors import LockLost, NotFound
from mqlite.requests.base import Request
from mqlite.types.jobs import Job, OutJob


class HeldCall:
    """One call that was held back. An enqueue call has `jobs`, and any other a `request`."""

    def __init__(self, jobs: list[OutJob], request: Request[Any] | None = None) -> None:
        self.jobs = jobs
        self.request = request
        self.message_keys: set[str] | None = None
        """For a send or publish, the idempotency keys and message ids that it has."""
        if (messages := getattr(request, "messages", None)) is not None:
            keys = (getattr(each, "idempotency_key", "") or each.message_id for each in messages)
            self.message_keys = {*filter(None, keys)}
        self.is_sent = False
        self.enqueued_ids: list[str] = []
        """The ids of the jobs that sending this call created."""

    def run_on(self, target: Any) -> list[Job]:
        """Makes the call on a database handle or transaction, and returns the enqueued jobs."""
        if self.request is None:
            enqueued: list[Job] = target.enqueue_batch(self.jobs)
            return enqueued
        with suppress(NotFound, LockLost):  # the job or its attempt ended before the commit
            target.do(self.request)
        return []


class HeldCallStack:
    """The held calls of one SQLAlchemy session or connection."""

    def __init__(self, open_savepoints: int, fixture_connection: Any = None) -> None:
        self._levels: list[list[HeldCall]] = [[] for _ in range(open_savepoints + 1)]
        """The calls of the transaction itself, followed by those of each open savepoint."""
        self._used_keys: set[str] = set()
        self.fixture_connection = fixture_connection
        """The connection to which a test fixture has bound the session, in order to roll everything
        back after the test. None if there is no such fixture."""

    def all_calls(self) -> list[HeldCall]:
        return [call for level in self._levels for call in level]

    def calls_that_affect(self, new: HeldCall) -> list[HeldCall]:
        """Only a message with the same key affects a send. Repeating all would take quadratic time."""
        if (keys := new.message_keys) is None:
            return self.all_calls()
        if keys.isdisjoint(self._used_keys):
            return []
        return [call for call in self.all_calls() if not keys.isdisjoint(call.message_keys or ())]

    def add(self, call: HeldCall) -> None:
        self._used_keys.update(call.message_keys or ())
        self._levels[-1].append(call)

    def push_savepoint(self) -> None:
        self._levels.append([])

    def pop_level(self, *, committed: bool) -> list[HeldCall]:
        """Ends the innermost savepoint, or the transaction if there is no savepoint.

        Returns the calls that the caller must now send (after a commit) or undo (after a rollback).
        A committed savepoint returns none, because its calls move to the enclosing level.
        """
        calls = self._levels.pop()
        was_savepoint = bool(self._levels)
        if not was_savepoint:
            self._levels.append([])  # for the next transaction
        elif committed:
            # The enclosing level can still roll these calls back.
            self._levels[-1] += calls
            return []
        return calls

    def pop_all(self) -> list[HeldCall]:
        """Ends the transaction together with its savepoints, and returns all calls."""
        calls = self.all_calls()
        self._levels = [[]]
        return calls
