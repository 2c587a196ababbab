"""Simulates transactional enqueueing in tests that use SQLAlchemy.

In production, mqlite writes a job in the application's transaction, which the application passes as
`on=`. That does not work in two kinds of test:

- mqlite's database is in memory, so it is not the application's database.
- The test uses a *rollback fixture* on PostgreSQL: the session is bound to a connection whose
  transaction is rolled back after the test. No other connection would ever see the jobs.

In both cases this module *holds* the enqueue call in memory, and later *sends* it, which means
making the real call to mqlite:

- Normally, a held call is sent when the transaction commits, and dropped when it rolls back.
- A test may wait for its jobs to run before it has committed. If it uses a rollback fixture or a
  plain `Connection`, its calls are then sent early. A later rollback deletes their jobs.

Two other kinds of call are held in the same way: signaling a job, and saving a job's progress.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar, cast

from mqlite.embedded import Embedded
from mqlite.engine.activity.bulk_changes import delete_job
from mqlite.errors import InvalidArgument, NotFound
from mqlite.requests.base import Request
from mqlite.requests.jobs import Enqueue
from mqlite.stores.transactions.orm import class_packages_of
from mqlite.tasks.steps.writes import sqlalchemy_sessions
from mqlite.testing.held_calls import HeldCall, HeldCallStack
from mqlite.testing.session_inspection import (
    count_connection_savepoints,
    count_session_savepoints,
    fixture_connection_of,
    is_connection,
    is_in_postgres_rollback_fixture,
    sync_session_or_connection,
)
from mqlite.types.jobs import Job, OutJob

T = TypeVar("T")


class _RollBackTrial(Exception):
    """Raised to roll back a *trial*: a transaction that runs a call only to find out what the call
    would return."""


class HeldJobs:
    """Holds a test's calls to mqlite until their SQLAlchemy transaction commits or rolls back.

    Each session or connection has a `HeldCallStack`. The stack has one level for the calls of the
    transaction, and one for each open savepoint, so that a savepoint can be rolled back separately.
    """

    def __init__(self, mq: Embedded) -> None:
        self._mq = mq
        self._stack_by_session: dict[Any, HeldCallStack] = {}
        self._stack_by_connection: dict[Any, HeldCallStack] = {}
        self._listeners: list[tuple[Any, str, Callable[..., None]]] = []
        """The (target, event name, function) of each SQLAlchemy listener, for `close` to remove."""
        self._ids_by_fixture_connection: dict[Any, list[str]] = {}
        """For each rollback fixture's connection, the ids of the jobs to delete when it rolls
        back."""

    def should_hold(self, on: Any) -> bool:
        """Returns whether jobs for the transaction `on` must be held here. Raises InvalidArgument
        if mqlite can neither hold the jobs nor write them in that transaction."""
        # Only mqlite's own objects have `enqueue_batch`. Calls on them never need to be held.
        if on is None or hasattr(on, "enqueue_batch"):
            return False
        in_memory = self._mq.opened.reopen_target is None  # mqlite's database has no path or URL
        if "sqlalchemy" in class_packages_of(on):
            return in_memory or is_in_postgres_rollback_fixture(on)
        if in_memory:
            raise InvalidArgument(
                "a test queue in memory takes only SQLAlchemy's sessions and connections as on=; for"
                " this one, use open_app(app, testing.open_file(its_database))"
            )
        return False

    def hold_jobs(self, on: Any, new_jobs: list[OutJob]) -> list[Job]:
        """Holds a call that enqueues these jobs.

        The caller expects the enqueued jobs, or an error, immediately. To get that result, this
        method enqueues the jobs in a trial transaction, which it then rolls back. The trial first
        runs the earlier held calls that could affect the result.
        """
        stack = self._stack_of(sync_session_or_connection(on))
        new_ids = {job.id for job in new_jobs}
        # A job with a `unique` key may duplicate any held job, and a job with `after` may wait for
        # any held job. For other jobs, only a held job with the same id affects the result.
        may_depend_on_any_held = any(job.unique or job.after for job in new_jobs)
        with suppress(_RollBackTrial), self._mq.transaction() as trial:
            for call in stack.all_calls():
                if call.is_sent:
                    continue
                if may_depend_on_any_held or any(job.id in new_ids for job in call.jobs):
                    call.run_on(trial)
            enqueued = trial.enqueue_batch(new_jobs)
            raise _RollBackTrial
        stack.add(HeldCall(new_jobs))
        return enqueued

    def hold_request(self, on: Any, request: Request[T]) -> T:
        """Holds any call, such as a signal or a publish. As in `hold_jobs`, the result or error
        comes from a trial transaction."""
        if isinstance(request, Enqueue):
            return cast(T, self.hold_jobs(on, request.jobs))
        stack, new = self._stack_of(sync_session_or_connection(on)), HeldCall([], request)
        with suppress(_RollBackTrial), self._mq.transaction() as trial:
            for call in stack.calls_that_affect(new):
                if not call.is_sent:
                    call.run_on(trial)
            result: T = trial.do(request)
            raise _RollBackTrial
        stack.add(new)
        return result

    def send_calls_early(self) -> None:
        """Sends the held calls of rollback fixtures and plain connections, without a commit.

        A test that uses either can read the rows that it has not committed yet, and expects to see
        its uncommitted jobs too. The calls of an ordinary session stay held.
        """
        sessions = self._stack_by_session.values()
        in_fixtures = [stack for stack in sessions if stack.fixture_connection is not None]
        for stack in (*in_fixtures, *self._stack_by_connection.values()):
            self._send_unsent(stack, stack.all_calls())

    def held_job_ids(self) -> list[str]:
        """Returns the ids of the jobs that are waiting for their session to commit."""
        calls = [call for stack in self._stack_by_session.values() for call in stack.all_calls()]
        return [job.id for call in calls if not call.is_sent for job in call.jobs]

    def close(self) -> None:
        """Removes the listeners, and deletes the jobs of fixtures that have not rolled back yet."""
        for listener in self._listeners:
            from sqlalchemy import event

            event.remove(*listener)
        for job_ids in self._ids_by_fixture_connection.values():
            self._delete_jobs(job_ids)

    def _stack_of(self, on: Any) -> HeldCallStack:
        """Returns the held calls of a sync session or connection. On the first use of `on`, this
        also starts listening for its commits and rollbacks."""
        if hasattr(on, "get_bind"):  # a Session
            if not on.in_transaction():
                on.begin()  # so that a rollback or `close` has a transaction to end
            sqlalchemy_sessions.note_joined(on)
            return self._stack_by_session.get(on) or self._watch_session(on)
        if not is_connection(on):
            raise InvalidArgument(
                f"on= must be a Session or Connection of SQLAlchemy, got {type(on).__name__}"
            )
        if not on.in_transaction():
            on.begin()
        return self._stack_by_connection.get(on) or self._watch_connection(on)

    def _watch_session(self, session: Any) -> HeldCallStack:
        """Creates a session's stack, and adds listeners that keep it in step with the session."""
        stack = HeldCallStack(count_session_savepoints(session), fixture_connection_of(session))
        self._stack_by_session[session] = stack
        # The event `after_transaction_end` does not say whether the transaction committed. So the
        # event `after_commit`, which comes just before it, sets this flag.
        saw_commit = False

        def on_begin(_: Any, transaction: Any) -> None:
            if transaction.nested:  # SQLAlchemy calls a savepoint a nested transaction
                stack.push_savepoint()

        def on_commit(_: Any) -> None:
            nonlocal saw_commit
            saw_commit = True

        def on_end(_: Any, transaction: Any) -> None:
            nonlocal saw_commit
            # SQLAlchemy also creates an internal transaction for each flush. Ignore that, and
            # handle only savepoints and the top-level transaction.
            if transaction.nested or transaction.parent is None:
                committed = saw_commit
                saw_commit = False
                # A committed savepoint returns no calls: they stay held in the enclosing level.
                calls = stack.pop_level(committed=committed)
                self._send_or_undo(stack, calls, committed=committed)

        self._listen(session, "after_transaction_create", on_begin)
        self._listen(session, "after_commit", on_commit)
        self._listen(session, "after_transaction_end", on_end)
        return stack

    def _watch_connection(self, connection: Any) -> HeldCallStack:
        """Like `_watch_session`, for a plain connection, which has different events."""
        stack = HeldCallStack(count_connection_savepoints(connection))
        self._stack_by_connection[connection] = stack

        def on_end(*, committed: bool) -> None:
            self._send_or_undo(stack, stack.pop_all(), committed=committed)

        def on_savepoint_rollback(*_: Any) -> None:
            self._send_or_undo(stack, stack.pop_level(committed=False), committed=False)

        self._listen(connection, "savepoint", lambda *_: stack.push_savepoint())
        self._listen(connection, "release_savepoint", lambda *_: stack.pop_level(committed=True))
        self._listen(connection, "rollback_savepoint", on_savepoint_rollback)
        self._listen(connection, "commit", lambda *_: on_end(committed=True))
        self._listen(connection, "rollback", lambda *_: on_end(committed=False))
        return stack

    def _listen(self, target: Any, name: str, listener: Callable[..., Any]) -> None:
        from sqlalchemy import event

        # `insert=True` runs this listener first. A fixture may have a listener that begins a new
        # savepoint as soon as a savepoint ends, and this class must see the end before the begin.
        event.listen(target, name, listener, insert=True)
        self._listeners.append((target, name, listener))

    def _send_or_undo(
        self, stack: HeldCallStack, calls: list[HeldCall], *, committed: bool
    ) -> None:
        """After a commit, sends the calls. After a rollback, deletes the jobs of any calls that
        were sent early."""
        if committed:
            self._send_unsent(stack, calls)
        else:
            self._delete_jobs([job_id for call in calls for job_id in call.enqueued_ids])

    def _send_unsent(self, stack: HeldCallStack, calls: list[HeldCall]) -> None:
        for call in calls:
            if not call.is_sent:
                enqueued = call.run_on(self._mq)
                call.enqueued_ids = [job.id for job in enqueued if not job.duplicate]
                call.is_sent = True
                if stack.fixture_connection is not None:
                    self._ids_to_roll_back(stack.fixture_connection).extend(call.enqueued_ids)

    def _ids_to_roll_back(self, fixture_connection: Any) -> list[str]:
        """Returns the list of job ids that the fixture's rollback will delete. The first call for a
        fixture adds the listener that deletes them."""
        if fixture_connection not in self._ids_by_fixture_connection:
            ids = self._ids_by_fixture_connection[fixture_connection] = []
            self._listen(fixture_connection, "rollback", lambda _: self._delete_jobs(ids))
            self._listen(fixture_connection, "commit", lambda _: ids.clear())
        return self._ids_by_fixture_connection[fixture_connection]

    def _delete_jobs(self, ids: list[str]) -> None:
        """Deletes these jobs, and empties `ids`."""
        # The newest job goes first, because a job is kept while a dependent needs its result.
        while ids:
            with suppress(NotFound):
                self._mq.core.store.run(delete_job(self._mq.get_job(ids.pop())))
