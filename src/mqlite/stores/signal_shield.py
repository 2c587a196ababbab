"""Protects the main thread's transactions on a database server from signal handlers.

An interrupt inside a database library can leave the library's connection unusable. The transaction
then cannot be rolled back, and its locks stay held.

Signal handlers run only in the main thread. So another thread runs the transaction, and the main
thread only waits.

A send to an idle PostgreSQL store is the exception. It runs on its caller's thread, and the pool
closes a connection that was interrupted.
"""

from __future__ import annotations

import _thread
import queue
import sys
from collections.abc import Callable, Generator, Iterable
from functools import partial
from typing import Any, Final, TypeVar

from mqlite.engine.operations import Operation
from mqlite.errors import TransactionClosed
from mqlite.runtime.interrupts import (
    CLEANUP_TIMEOUT_S,
    InterruptibleEvent,
    ThreadCall,
    run_in_new_thread,
)
from mqlite.stores.store import DEFAULT_LOCK_TIMEOUT_S
from mqlite.stores.transactions.lifecycle import (
    TRANSACTION_ENDED_MESSAGE,
    BackendTransaction,
    HeldTransaction,
    Parameters,
)

T = TypeVar("T")

_CANCEL_AFTER_S: Final = 0.1
"""How long to wait before trying to cancel an interrupted statement, and between further tries."""


class ShieldedTransaction(HeldTransaction):
    """A transaction that an application has opened. Each method call is passed to the transaction's
    own thread, which runs the calls in order. An interrupt can stop only the caller's wait.

    Calling `release_resources` *releases* the transaction: its thread rolls back whatever is
    uncommitted, and ends.
    """

    _transaction: BackendTransaction

    def __init__(self, store: object) -> None:
        self.store = store
        self._calls: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        """The calls for the transaction's thread. None ends that thread."""
        self._has_begun = False
        """Whether the server's transaction was opened, so that `_transaction` is set."""
        self._is_released = False
        self._was_interrupted = False
        """Whether a signal handler has raised during the wait for a call."""
        self._thread_ended = InterruptibleEvent()
        # `release_resources` cannot be an ordinary method; see `TransactionLockHandle`.
        release_generator = self._release_in_finally()
        next(release_generator)  # pauses inside the `try`
        self.release_resources = release_generator.close

    def begin(self, open_backend_transaction: Callable[[], BackendTransaction]) -> None:
        """Starts the transaction's thread, and calls `open_backend_transaction` there. Raises the
        errors of that function."""

        def open_transaction() -> None:
            self._transaction = open_backend_transaction()
            self._has_begun = True

        thread_main = ThreadCall(self._run_calls_until_released)
        try:
            thread_main.start()
            self._call(open_transaction)
            self.attach_to_context()  # records that the caller is now in this transaction
        except BaseException:
            self.release_resources()
            raise

    @property
    def is_open(self) -> bool:
        return self._has_begun and not self._is_released and self._transaction.is_open

    def run(self, operation: Operation[T]) -> T:
        return self._call(partial(self._transaction.run, operation))

    def execute(self, sql: str, parameters: Parameters = ()) -> Any:
        return self._call(partial(self._transaction.execute, sql, parameters))

    def executemany(self, sql: str, rows: Iterable[Parameters]) -> Any:
        # Read the rows into a list here, because their source, such as a cursor, may work only on
        # the calling thread.
        return self._call(partial(self._transaction.executemany, sql, list(rows)))

    def commit(self) -> None:
        self._call(self._transaction.commit)

    def rollback(self) -> None:
        was_open = self.is_open
        self.release_resources()  # makes the transaction's thread roll back
        if was_open and not sys.is_finalizing():  # other threads do not run during finalization
            # Wait for the rollback. After an interrupt such as Ctrl-C, wait only briefly.
            self._thread_ended.wait(
                CLEANUP_TIMEOUT_S if self._was_interrupted else DEFAULT_LOCK_TIMEOUT_S
            )

    def _call(self, work: Callable[[], T]) -> T:
        """Runs `work` on the transaction's thread, and returns its result."""
        call = ThreadCall(work)  # a future: the other thread calls it, and this one waits for it
        if self._is_released:
            raise TransactionClosed(TRANSACTION_ENDED_MESSAGE)
        try:
            self._calls.put(call)
            return call.result()
        except BaseException:
            # If the call itself has not failed, the exception came from a signal handler.
            self._was_interrupted |= not call.failed
            raise

    def _release_in_finally(self) -> Generator[None]:
        """The generator whose `finally` block is the body of `release_resources`."""
        try:
            yield
        finally:
            self._is_released = True
            self._calls.put(None)
            if self._was_interrupted and self._has_begun:
                # The interrupted statement may still be running, so cancel it from a new thread.
                # A second interrupt could stop `Thread.start` halfway, but not this single C call.
                _thread.start_new_thread(
                    run_in_new_thread, (self._cancel_statement_until_thread_ends,)
                )

    def _run_calls_until_released(self) -> None:
        """The body of the transaction's thread. At its end, it rolls back whatever is
        uncommitted."""
        try:
            for call in iter(self._calls.get, None):
                call()
            if self._has_begun:
                self._transaction.rollback()
        finally:
            self._thread_ended.set()

    def _cancel_statement_until_thread_ends(self) -> None:
        """Cancels the interrupted statement, so that it does not delay the rollback."""
        while not self._thread_ended.wait(_CANCEL_AFTER_S):
            self._transaction.cancel()
