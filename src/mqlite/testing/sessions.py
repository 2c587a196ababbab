"""Makes a test's jobs follow the commit or rollback of a SQLAlchemy transaction that mqlite cannot
write them in.

There are two such cases:

- mqlite's database is in memory, so it is not the application's database.
- The test uses a rollback fixture, which binds the session to a connection whose transaction is
  rolled back after the test. The session's commit does not commit that transaction, so no other
  connection would ever see the jobs.

In both cases this module holds the jobs back, enqueues them when the session commits, and drops
them when it rolls back. Signals and steps are held in the same way.

A test that uses the application's connection can read its rows before the commit, and expects to
see the jobs too. So `HeldJobs.enqueue_visible_and_list_held_ids` enqueues such jobs early, and a rollback deletes them.

`on` is always the session or connection that the application passed as `on=`.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar

from mqlite.embedded import Embedded
from mqlite.errors import InvalidArgument, LockLost, NotFound
from mqlite.requests.base import Request, run_requests
from mqlite.stores.transactions.orm import class_packages_of, is_postgres_connection
from mqlite.types.jobs import Job, OutJob

T = TypeVar("T")


class _HeldBatch:
    """The jobs of one enqueue call, or another request: a signal or a step.

    `enqueued_ids` is None until the batch is sent, and then has the ids of the new jobs.
    """

    def __init__(self, jobs: list[OutJob], request: Request[Any] | None = None) -> None:
        self.jobs = jobs
        self.request = request
        self.enqueued_ids: list[str] | None = None

    def send(self, target: Any) -> list[Job]:
        """Sends the jobs or the request, and returns the enqueued jobs."""
        if self.request is None:
            enqueued: list[Job] = target.enqueue_batch(self.jobs)
            return enqueued
        with suppress(NotFound, LockLost):  # the job or its attempt ended before the commit
            run_requests(target, self.request)
        return []


class _Undo(Exception):
    """Rolls back a trial transaction, which only determines what a call would return."""


class _HeldBatches:
    """The held batches of one session or connection.

    `levels` has one list of batches for the transaction itself, followed by one for each open
    savepoint. `outer` is the rollback fixture's connection to which the session is bound, or None.
    """

    def __init__(self, savepoints: int, outer: Any = None) -> None:
        self.levels: list[list[_HeldBatch]] = [[] for _ in range(savepoints + 1)]
        self.outer = outer

    def batches(self) -> list[_HeldBatch]:
        return [batch for level in self.levels for batch in level]

    def begin(self) -> None:
        self.levels.append([])

    def end(self, *, keep: bool) -> list[_HeldBatch]:
        """Ends the innermost level, and returns its batches. `keep` is true for a commit and false
        for a rollback. A savepoint that is committed instead passes its batches to the enclosing
        level, and the result is empty."""
        batches = self.levels.pop()
        if not self.levels:
            self.levels.append([])
        elif keep:
            self.levels[-1] += batches
            return []
        return batches


class HeldJobs:
    """The uncommitted jobs of a test."""

    def __init__(self, mq: Embedded) -> None:
        self._mq = mq
        self._sessions: dict[Any, _HeldBatches] = {}
        self._connections: dict[Any, _HeldBatches] = {}
        self._listeners: list[tuple[Any, str, Callable[..., None]]] = []
        """The (target, event name, function) of each SQLAlchemy listener, for `close` to remove."""
        self._ids_by_fixture_connection: dict[Any, list[str]] = {}
        """For each rollback fixture's connection, the ids of the jobs to delete when it rolls
        back."""

    def should_hold(self, on: Any) -> bool:
        """Returns whether jobs for the transaction `on` must be held here. Raises InvalidArgument
        if mqlite can neither hold the jobs nor write them in that transaction."""
        # An object with `enqueue_batch` is one of mqlite's own handles or transactions.
        if on is None or hasattr(on, "enqueue_batch"):
            return False
        in_memory = self._mq.opened.reopen_target is None
        if "sqlalchemy" in class_packages_of(on):
            return in_memory or (
                is_postgres_connection(on)
                and _fixture_connection_of(_sync_session_or_connection(on)) is not None
            )
        if in_memory:
            raise InvalidArgument(
                "a test queue in memory takes only SQLAlchemy's sessions and connections as on=; for"
                " this one, use open_app(app, testing.open_file(its_database))"
            )
        return False

    def hold_jobs(self, on: Any, new_jobs: list[OutJob]) -> list[Job]:
        """Holds these jobs. Returns and raises what enqueueing them would.

        To find that out, it enqueues them in a trial transaction, after the held batches that could
        affect the result.
        """
        held = self._batches_of(_sync_session_or_connection(on))
        ids = {job.id for job in new_jobs}
        may_depend_on_held = any(job.unique or job.after for job in new_jobs)
        with suppress(_Undo), self._mq.transaction() as trial:
            for batch in held.batches():
                if batch.enqueued_ids is None and (
                    may_depend_on_held or any(job.id in ids for job in batch.jobs)
                ):
                    batch.send(trial)
            enqueued = trial.enqueue_batch(new_jobs)
            raise _Undo
        held.levels[-1].append(_HeldBatch(new_jobs))
        return enqueued

    def hold_request(self, on: Any, request: Request[T]) -> T:
        """Holds a signal or a step. Returns and raises what sending it would."""
        held = self._batches_of(_sync_session_or_connection(on))
        with suppress(_Undo), self._mq.transaction() as trial:
            for batch in held.batches():
                if batch.enqueued_ids is None:
                    batch.send(trial)
            result = run_requests(trial, request)
            raise _Undo
        held.levels[-1].append(_HeldBatch([], request))
        return result

    def enqueue_visible_and_list_held_ids(self) -> list[str]:
        """Returns the ids of the jobs that are still held.

        It first enqueues the jobs whose connection the test may be using too: those of a session in
        a rollback fixture, and those of a plain connection.
        """
        shared = [held for held in self._sessions.values() if held.outer is not None]
        for held in (*shared, *self._connections.values()):
            self._enqueue(held, held.batches())
        batches = [batch for held in self._sessions.values() for batch in held.batches()]
        return [job.id for batch in batches if batch.enqueued_ids is None for job in batch.jobs]

    def close(self) -> None:
        for listener in self._listeners:
            from sqlalchemy import event

            event.remove(*listener)
        for connection in self._ids_by_fixture_connection:
            self._delete(self._ids_by_fixture_connection[connection])

    def _batches_of(self, owner: Any) -> _HeldBatches:
        """Returns the held batches of a session or connection, and starts watching it if it is
        new."""
        if hasattr(owner, "get_bind"):  # a Session
            if not owner.in_transaction():
                owner.begin()  # so that a rollback or `close` has a transaction to end
            return self._sessions.get(owner) or self._watch_session(owner)
        if not hasattr(owner, "get_nested_transaction"):
            raise InvalidArgument(
                f"on= must be a Session or Connection of SQLAlchemy, got {type(owner).__name__}"
            )
        if not owner.in_transaction():
            owner.begin()
        return self._connections.get(owner) or self._watch_connection(owner)

    def _watch_session(self, session: Any) -> _HeldBatches:
        savepoints, transaction = 0, session.get_nested_transaction()
        while transaction is not None:
            savepoints, transaction = savepoints + transaction.nested, transaction.parent
        held = self._sessions[session] = _HeldBatches(savepoints, _fixture_connection_of(session))
        # SQLAlchemy reports the end of a transaction in the same way for a commit and a rollback.
        # A commit is also reported just before, so this flag tells `ended` which of them it was.
        committed = False

        def begun(_: Any, transaction: Any) -> None:
            if transaction.nested:
                held.begin()

        def commit(_: Any) -> None:
            nonlocal committed
            committed = True

        def ended(_: Any, transaction: Any) -> None:
            nonlocal committed
            # Handle only savepoints and the top-level transaction, not the internal one of a flush.
            if transaction.nested or transaction.parent is None:
                keep, committed = committed, False
                self._finish(held, held.end(keep=keep), keep=keep)

        self._listen(session, "after_transaction_create", begun)
        self._listen(session, "after_commit", commit)
        self._listen(session, "after_transaction_end", ended)
        return held

    def _watch_connection(self, connection: Any) -> _HeldBatches:
        savepoints, transaction = 0, connection.get_nested_transaction()
        while transaction is not None:
            savepoints, transaction = savepoints + 1, transaction._previous_nested
        held = self._connections[connection] = _HeldBatches(savepoints)

        def end(*, keep: bool) -> None:
            batches, held.levels = held.batches(), [[]]
            self._finish(held, batches, keep=keep)

        def roll_back_savepoint(*_: Any) -> None:
            self._finish(held, held.end(keep=False), keep=False)

        self._listen(connection, "savepoint", lambda *_: held.begin())
        self._listen(connection, "release_savepoint", lambda *_: held.end(keep=True))
        self._listen(connection, "rollback_savepoint", roll_back_savepoint)
        self._listen(connection, "commit", lambda *_: end(keep=True))
        self._listen(connection, "rollback", lambda *_: end(keep=False))
        return held

    def _listen(self, target: Any, name: str, listener: Callable[..., Any]) -> None:
        from sqlalchemy import event

        # Run before other listeners, because a fixture's own listener may begin the next savepoint.
        event.listen(target, name, listener, insert=True)
        self._listeners.append((target, name, listener))

    def _finish(self, held: _HeldBatches, batches: list[_HeldBatch], *, keep: bool) -> None:
        """Enqueues the batches after a commit (`keep`). After a rollback, deletes the jobs that
        were enqueued early."""
        if keep:
            self._enqueue(held, batches)
        else:
            self._delete([id_ for batch in batches for id_ in batch.enqueued_ids or ()])

    def _enqueue(self, held: _HeldBatches, batches: list[_HeldBatch]) -> None:
        for batch in batches:
            if batch.enqueued_ids is None:
                enqueued = batch.send(self._mq)
                batch.enqueued_ids = [job.id for job in enqueued if not job.duplicate]
                if held.outer is not None:
                    self._ids_to_roll_back(held.outer).extend(batch.enqueued_ids)

    def _ids_to_roll_back(self, outer: Any) -> list[str]:
        """Returns the list of job ids that the fixture's rollback will delete."""
        if outer not in self._ids_by_fixture_connection:
            ids = self._ids_by_fixture_connection[outer] = []
            self._listen(outer, "rollback", lambda _: self._delete(ids))
            self._listen(outer, "commit", lambda _: ids.clear())
        return self._ids_by_fixture_connection[outer]

    def _delete(self, ids: list[str]) -> None:
        """Deletes these jobs and all jobs connected to them by dependencies, and empties the
        list."""
        while ids:
            with suppress(NotFound):
                self._mq.delete_matching(workflow=ids.pop(), jobs_only=True)


def _sync_session_or_connection(on: Any) -> Any:
    """The `Session` or `Connection` behind a scoped or async one."""
    if hasattr(on, "session_factory"):
        on = on()
    return getattr(on, "sync_session", None) or getattr(on, "sync_connection", None) or on


def _fixture_connection_of(session: Any) -> Any:
    """Returns the rollback fixture's connection, or None. It is recognized as the connection that
    the session is bound to, with a transaction that the session does not own."""
    bind: Any = getattr(session, "bind", None)
    if not hasattr(bind, "get_nested_transaction") or not bind.in_transaction():
        return None
    # SQLAlchemy has no public API that says who owns the transaction. Its private entry begins with
    # (connection, transaction, whether the session commits that transaction).
    connection_entry = getattr(session.get_transaction(), "_connections", {}).get(bind)
    owns = (
        connection_entry is not None
        and connection_entry[1] is bind.get_transaction()
        and connection_entry[2]
    )
    return None if owns else bind
