"""Runs the main thread's server transactions in another thread, out of reach of signal handlers.

Drivers and pools are written in Python. If interrupted, they can lose a connection, or the token
that is needed to release the server's locks. So the main thread only waits, and another thread does
the work.
"""

from __future__ import annotations

import _thread
import queue
import sys
from collections.abc import Callable, Generator, Iterable
from functools import partial
from typing import Any, Final, TypeVar

from mqlite.engine.steps import Operation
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
"""How long an interrupted statement may keep running before each attempt to cancel it."""


class ShieldedTransaction(HeldTransaction):
    """An application's transaction, whose calls run in order on a thread of its own. A signal
    handler can interrupt only the wait for a call.

    `release_resources` releases the transaction: its thread rolls back whatever is uncommitted, and ends.
    """

    _transaction: BackendTransaction

    def __init__(self, store: object) -> None:
        self.store = store
        self._calls: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        """The calls for the transaction's thread. None ends that thread."""
        # `_begun`: the server's transaction was opened, so `_transaction` is set.
        # `_released`: `release_resources` was called.
        # `_interrupted`: a signal handler has raised during the wait for a call.
        self._begun = self._released = self._interrupted = False
        self._thread_ended = InterruptibleEvent()
        ender = self._end_when_closed()
        next(ender)  # runs it up to its `yield`, so that `close` will run its `finally` block
        self.release_resources = ender.close

    def begin(self, begin: Callable[[], BackendTransaction]) -> None:
        """Starts the transaction's thread, and calls the function `begin` there to open the
        server's transaction. Raises the errors of that function."""

        def open_transaction() -> None:
            self._transaction, self._begun = begin(), True

        serve_call = ThreadCall(self._serve)
        try:
            serve_call.start()
            self._call(open_transaction)
            self.attach_to_context()
        except BaseException:
            self.release_resources()
            raise

    @property
    def is_open(self) -> bool:
        return self._begun and not self._released and self._transaction.is_open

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
        self.release_resources()
        if was_open and not sys.is_finalizing():  # other threads do not run during finalization
            # Wait for the rollback, but only briefly if that delays an interrupt such as Ctrl-C.
            self._thread_ended.wait(
                CLEANUP_TIMEOUT_S if self._interrupted else DEFAULT_LOCK_TIMEOUT_S
            )

    def _call(self, work: Callable[[], T]) -> T:
        """Runs `work` on the transaction's thread, and returns its result."""
        call = ThreadCall(work)
        if self._released:
            raise TransactionClosed(TRANSACTION_ENDED_MESSAGE)
        try:
            self._calls.put(call)
            return call.result()
        except BaseException:
            # If the call itself has not failed, the exception came from a signal handler.
            self._interrupted |= not call.failed
            raise

    def _end_when_closed(self) -> Generator[None]:
        """A generator that pauses at its `yield`, and tells the thread to end when it is closed.

        Its `close` method serves as `release_resources`. That method is a single C call, so an interrupt
        cannot skip it.
        """
        try:
            yield
        finally:
            self._released = True
            self._calls.put(None)
            if self._interrupted and self._begun:
                _thread.start_new_thread(run_in_new_thread, (self._cancel_until_ended,))

    def _serve(self) -> None:
        """The transaction's thread: runs the calls until `release_resources`, and then rolls back whatever
        is uncommitted."""
        try:
            for call in iter(self._calls.get, None):
                call()
            if self._begun:
                self._transaction.rollback()
        finally:
            self._thread_ended.set()

    def _cancel_until_ended(self) -> None:
        """Cancels the interrupted statement, so that it does not delay the rollback."""
        while not self._thread_ended.wait(_CANCEL_AFTER_S):
            self._transaction.cancel()
