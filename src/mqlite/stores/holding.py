"""Transactions belong to the context of their caller, not to its thread."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Protocol

from mqlite import forks
from mqlite.errors import InTransaction, WrongProcess


class Holdable(Protocol):
    """A transaction, as far as contexts know it."""

    @property
    def open(self) -> bool:
        """Whether it has neither been committed nor rolled back."""


_held: ContextVar[tuple[Holdable, ...]] = ContextVar("mqlite_transactions", default=())


def hold(transaction: Holdable) -> None:
    """Make it the calling context's, and that of contexts copied from it."""
    _held.set((*(held for held in _held.get() if held.open), transaction))


def held_here() -> tuple[Holdable, ...]:
    """The transactions of the calling context, of any store; some may have ended."""
    return _held.get()


def refuse_inside(transaction: Holdable | None) -> None:
    """Raises InTransaction where the calling context holds this transaction."""
    if transaction is not None and transaction.open and transaction in _held.get():
        raise InTransaction(
            "this context has an open transaction on the queue: use the transaction's own "
            "methods, or end it first"
        )


def check_process(process: int) -> None:
    """Raises WrongProcess for a transaction that was begun in another process than this."""
    if forks.check() != process:
        raise WrongProcess(
            "this transaction was open before a fork, and belongs to the parent: begin another one here"
        )
