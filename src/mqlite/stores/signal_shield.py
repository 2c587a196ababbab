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
from mqlite.runtime.interrupts import UNDOING_S, InterruptibleEvent, ThreadCall, detach
from mqlite.stores.store import WAIT_S
from mqlite.stores.transactions.lifecycle import (
    ENDED,
    BackendTransaction,
    HeldTransaction,
    Parameters,
)

T = TypeVar("T")

_CANCEL_AFTER_S: Final = 0.1


class ShieldedTransaction(HeldTransaction):
    """A `HeldTransaction` whose calls run in order on a thread of its own. Only the wait for a
    call can be interrupted."""

    _inner: BackendTransaction

    def __init__(self, store: object) -> None:
        self.store = store
        self._calls: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        """The calls for the transaction's thread. None ends that thread."""
        self._begun = self._given_back = self._interrupted = False
        self._ended = InterruptibleEvent()
        ending = self._ending()
        next(ending)
        self.give_back = ending.close

    def begin(self, begin: Callable[[], BackendTransaction]) -> None:
        """Opens the transaction for the calling context. Raises the errors of `begin`."""

        def open_inner() -> None:
            self._inner, self._begun = begin(), True

        serving = ThreadCall(self._serve)
        try:
            serving.start()
            self._call(open_inner)
            self.belongs_to_context()
        except BaseException:
            self.give_back()
            raise

    @property
    def open(self) -> bool:
        return self._begun and not self._given_back and self._inner.open

    def run(self, operation: Operation[T]) -> T:
        return self._call(partial(self._inner.run, operation))

    def execute(self, sql: str, parameters: Parameters = ()) -> Any:
        return self._call(partial(self._inner.execute, sql, parameters))

    def executemany(self, sql: str, rows: Iterable[Parameters]) -> Any:
        # The rows may come from something that belongs to the caller's thread, such as a cursor.
        return self._call(partial(self._inner.executemany, sql, list(rows)))

    def commit(self) -> None:
        self._call(self._inner.commit)

    def rollback(self) -> None:
        was_open = self.open
        self.give_back()
        if was_open and not sys.is_finalizing():  # other threads do not run during finalization
            self._ended.wait(UNDOING_S if self._interrupted else WAIT_S)

    def _call(self, work: Callable[[], T]) -> T:
        call = ThreadCall(work)
        if self._given_back:
            raise TransactionClosed(ENDED)
        try:
            self._calls.put(call)
            return call.result()
        except BaseException:
            self._interrupted |= not call.failed
            raise

    def _ending(self) -> Generator[None]:
        """A generator whose `close` is `give_back`. That is a C call, which no interrupt can
        skip."""
        try:
            yield
        finally:
            self._given_back = True
            self._calls.put(None)
            if self._interrupted and self._begun:
                _thread.start_new_thread(detach, (self._cancel_until_ended,))

    def _serve(self) -> None:
        try:
            for call in iter(self._calls.get, None):
                call()
            if self._begun:
                self._inner.rollback()
        finally:
            self._ended.set()

    def _cancel_until_ended(self) -> None:
        """Cancels the interrupted statement, so that it does not delay the rollback."""
        while not self._ended.wait(_CANCEL_AFTER_S):
            self._inner.cancel()
