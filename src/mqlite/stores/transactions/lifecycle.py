"""The lifecycle of a transaction that an application holds open with `mq.transaction()`.

`HeldTransaction` is the interface, `BackendTransaction` is the code that all backends share, and
`HeldAsyncTransaction` adapts a transaction to asyncio. A transaction belongs to the caller's
`contextvars` context, not to its thread.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Executor, Future
from contextvars import ContextVar
from time import perf_counter
from typing import Any, Final, Self, TypeVar

from mqlite.engine.effects import Effect
from mqlite.engine.operations import Operation
from mqlite.errors import InTransaction, MqliteError, TransactionClosed, WrongProcess
from mqlite.observation.storage import StorageMeter
from mqlite.runtime import forks
from mqlite.runtime.lazy_imports import asyncio
from mqlite.stores.transactions.savepoints import SavepointTracker

T = TypeVar("T")
Parameters = Sequence[Any] | dict[str, Any]

TRANSACTION_ENDED_MESSAGE: Final = "this transaction has been committed or rolled back"

_context_transactions: ContextVar[tuple[HeldTransaction, ...]] = ContextVar(
    "mqlite_transactions", default=()
)
get_context_transactions: Final = _context_transactions.get
"""Returns the calling context's transactions, on any store. Some may have ended."""


def refuse_if_in_transaction(store: object) -> None:
    """Raises InTransaction if the calling context has a transaction open on this store."""
    for transaction in get_context_transactions():
        if transaction.store is store and transaction.is_open:
            raise InTransaction(
                "this context has an open transaction on the queue: use the transaction's own "
                "methods, or end it first"
            )


def check_same_process(owner_pid: int) -> None:
    """Raises WrongProcess for a transaction that another process began."""
    if forks.reset_if_forked_and_get_pid() != owner_pid:
        raise WrongProcess(
            "this transaction was open before a fork, and belongs to the parent: begin another one here"
        )


class HeldTransaction(ABC):
    """An open transaction. Once it has ended, all methods except `rollback` and `release_resources`
    raise TransactionClosed."""

    store: object
    executor: Executor | None = None
    """The thread on which all calls must run, if an asyncio task has begun the transaction."""
    release_resources: Callable[[], None]
    """Releases the transaction's lock or connection unconditionally.

    This is an attribute instead of a method, so that a backend can assign a function written in C.
    If such a function is the first call in a `finally` block, Ctrl-C cannot prevent it from
    running. A function written in Python can get a KeyboardInterrupt before its first line.
    """

    @property
    @abstractmethod
    def is_open(self) -> bool:
        """Whether the transaction has been neither committed nor rolled back."""

    def attach_to_context(self) -> None:
        """Attaches the transaction to the calling context, and to contexts that are later copied
        from it. Also drops the context's transactions that have ended."""
        _context_transactions.set(
            (*(held for held in get_context_transactions() if held.is_open), self)
        )

    @abstractmethod
    def run(self, operation: Operation[T]) -> T:
        """Runs an operation in a savepoint, so that its failure undoes nothing else. Raises the
        operation's errors, and Unavailable."""

    @abstractmethod
    def execute(self, sql: str, parameters: Parameters = ()) -> Any:
        """Runs the caller's SQL, and returns a cursor that is valid until the transaction ends.

        Raises InvalidArgument for a statement that would end the transaction, such as COMMIT.
        Errors of the database library propagate.
        """

    @abstractmethod
    def executemany(self, sql: str, rows: Iterable[Parameters]) -> Any:
        """Runs the caller's SQL for each row of parameters."""

    @abstractmethod
    def commit(self) -> None:
        """Commits, then publishes the effects. On failure, rolls back and raises Unavailable."""

    @abstractmethod
    def rollback(self) -> None:
        """Rolls back, unless the transaction has ended."""


class BackendTransaction(HeldTransaction):
    """The base class of each backend's transaction.

    This class decides in which order checks, the commit or rollback, metrics and effects happen. A
    backend supplies the individual actions by overriding the private methods.
    """

    def __init__(self, store: object, meter: StorageMeter) -> None:
        self.store = store
        self._meter = meter
        self._savepoints = SavepointTracker()
        """Detects savepoints in the caller's SQL.

        Effects are normally collected in memory. But a rollback to a savepoint must discard the
        effects that were collected after the savepoint. So once the caller has created a savepoint,
        effects are stored in a database table, where a rollback removes them automatically.
        """
        self._began_at = perf_counter()

    def run(self, operation: Operation[T]) -> T:
        self._check_open()
        return self._run(self._savepoints.wrap_to_store_effects(operation))

    def execute(self, sql: str, parameters: Parameters = ()) -> Any:
        self._check_open()
        self._inspect(sql)
        return self._execute(sql, parameters)

    def executemany(self, sql: str, rows: Iterable[Parameters]) -> Any:
        self._check_open()
        self._inspect(sql)
        return self._executemany(sql, rows)

    def _inspect(self, sql: str) -> None:
        """Raises InvalidArgument if the caller's SQL would end the transaction."""
        self._savepoints.inspect_statement(sql)

    def commit(self) -> None:
        self._check_open()
        try:
            effects = self._commit(
                self._savepoints.collect_effects() if self._savepoints.has_seen_savepoint else None
            )
        except BaseException as error:
            self._commit_failed(error)
            raise
        self.release_resources()
        self._meter.record_success("transaction", self._began_at)
        self._publish(effects)

    def rollback(self) -> None:
        self._abort(MqliteError("the caller rolled it back"))

    def _abort(self, cause: BaseException) -> None:
        """If the transaction is open, rolls it back and releases it. The metrics record it as a
        failure with the error `cause`."""
        if self.is_open:
            try:
                self._rollback()
            finally:
                self.release_resources()
            self._meter.record_failure(
                kind="transaction",
                operation_name="transaction",
                started=self._began_at,
                error=cause,
            )

    def _check_open(self) -> None:
        """Raises TransactionClosed if the transaction has ended. The database may have ended it
        without a call of `commit` or `rollback`."""
        if not self.is_open:
            raise TransactionClosed(TRANSACTION_ENDED_MESSAGE)
        if cause := self._external_end_cause():
            self.rollback()
            raise TransactionClosed(f"{cause} ended this transaction")

    def cancel(self) -> None:
        """Asks the database to stop the running statement, if it can. Any thread may call this."""

    def _external_end_cause(self) -> str | None:
        """Returns a description of what has ended the transaction in the database, such as "an SQL
        statement", or None if it is still open. Called before each use."""
        return None

    def _commit_failed(self, error: BaseException) -> None:
        """Rolls back after a failed commit. An override can also raise another error in place of
        `error`."""
        self._abort(error)

    def _publish(self, effects: Sequence[Effect]) -> None:
        """Publishes the effects that `_commit` returned."""

    @abstractmethod
    def _run(self, operation: Operation[T]) -> T: ...

    @abstractmethod
    def _executemany(self, sql: str, rows: Iterable[Parameters]) -> Any:
        """Runs the caller's SQL for each row of parameters."""

    @abstractmethod
    def _execute(self, sql: str, parameters: Parameters) -> Any: ...

    @abstractmethod
    def _commit(self, collect_effects: Operation[None] | None) -> Sequence[Effect]:
        """Commits, and returns the effects that are still to be published.

        If the operation `collect_effects` is given, run it just before the commit. It reads back
        the effects that `_savepoints` has stored in the database.
        """

    @abstractmethod
    def _rollback(self) -> None: ...


class HeldAsyncTransaction:
    """Wraps a `HeldTransaction` for an asyncio task. All calls to the database run in order on the
    one thread of `executor`. With `owns_executor`, that thread ends with the transaction."""

    def __init__(
        self, transaction: HeldTransaction, executor: Executor, owns_executor: bool
    ) -> None:
        self.transaction = transaction
        self._executor = transaction.executor = executor
        self._owns_executor = owns_executor
        self._pid = forks.last_seen_pid

    @classmethod
    async def begin(
        cls,
        executor: Executor,
        open_transaction: Callable[[], HeldTransaction],
        *,
        owns_executor: bool = False,
    ) -> Self:
        """Calls `open_transaction` on the executor's thread. If the task is canceled, the
        transaction is rolled back as soon as it has opened."""
        opening = executor.submit(open_transaction)
        try:
            return cls(await asyncio.shield(asyncio.wrap_future(opening)), executor, owns_executor)
        except BaseException:
            opening.add_done_callback(_roll_back_if_opened)
            if owns_executor:
                executor.shutdown(wait=False)
            raise

    async def call(self, function: Callable[..., T], *arguments: Any) -> T:
        """Calls a function on the transaction's thread. The function runs even if the asyncio task
        is canceled, because a skipped commit or rollback would block all writers forever."""
        check_same_process(self._pid)
        try:
            running = self._executor.submit(function, *arguments)
        except RuntimeError:
            if self.transaction.is_open:
                raise
        else:
            if self._owns_executor:
                running.add_done_callback(self._end_thread_if_finished)
            return await asyncio.shield(asyncio.wrap_future(running))
        return function(*arguments)  # A transaction that has ended does not wait for the database.

    def _end_thread_if_finished(self, _: object) -> None:
        if not self.transaction.is_open:
            self._executor.shutdown(wait=False)

    async def commit(self) -> None:
        """See `HeldTransaction.commit`. It might commit even if the task is canceled."""
        await self.call(self.transaction.commit)

    async def rollback(self) -> None:
        """See `HeldTransaction.rollback`."""
        await self.call(self.transaction.rollback)


def _roll_back_if_opened(opening: Future[HeldTransaction]) -> None:
    if opening.exception() is None:
        opening.result().rollback()
