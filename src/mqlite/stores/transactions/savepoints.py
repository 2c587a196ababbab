"""Checks the caller's own SQL in an open transaction, and makes effects follow its savepoints."""

from __future__ import annotations

from typing import Final, TypeVar

from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    Due,
    Effect,
    Event,
    Gone,
    HeldBack,
    Last,
    Operation,
    Ready,
    Signal,
    Statement,
    Steps,
    Unrouted,
)
from mqlite.errors import InvalidArgument
from mqlite.stores import effects

T = TypeVar("T")

_INSERT_EFFECTS: Final = Sql.write("INSERT INTO mqlite_effects (effects) VALUES (?) RETURNING id")
_SELECT_EFFECTS: Final = Sql.no_lock("SELECT effects FROM mqlite_effects WHERE id = ?")
_DELETE_EFFECTS: Final = Sql.write("DELETE FROM mqlite_effects WHERE id = ?")

_Told = Due | Ready | Gone | HeldBack | Signal | Event | Unrouted


class Savepoints:
    """Keeps what operations have to tell in the database, from the first savepoint on: so a
    rollback to one takes it along."""

    def __init__(self) -> None:
        self.seen = False
        self._rows: set[int] = set()

    def see(self, sql: str) -> None:
        """The caller is about to run this statement. Raises InvalidArgument for one that would end the
        transaction: what the sends in it have to tell would be lost."""
        words = sql.upper().replace(";", " ").split(maxsplit=3)
        ends = words[:1] in (["BEGIN"], ["COMMIT"], ["END"])
        if ends or (words[:1] == ["ROLLBACK"] and "TO" not in words):
            raise InvalidArgument(f"{words[0]} is not allowed: the transaction ends with its block")
        self.seen = self.seen or "savepoint" in sql.lower()

    def guard(self, operation: Operation[T]) -> Operation[T]:
        """The operation; once there are savepoints, writing down what it has to tell."""
        if not self.seen:
            return operation
        return Operation(operation.name, lambda: self._writing(operation.start()), operation.size)

    def _writing(self, steps: Steps[T]) -> Steps[T]:
        told: list[Effect] = []
        answer = None
        try:
            while True:
                step = steps.send(answer)
                answer = None
                if isinstance(step, _Told):
                    told.append(step)
                else:
                    # It is not the last any more.
                    answer = yield (step.step if isinstance(step, Last) else step)
        except StopIteration as stop:
            result: T = stop.value
        if told:
            rows = yield Statement(_INSERT_EFFECTS, (effects.encode(told),))
            self._rows.add(rows[0][0])
        return result

    def tell(self) -> Operation[None]:
        """Before the commit: tell what is still true. An id may have been used again after
        a rollback; what stands there now is what counts."""
        return Operation("tell", self._telling)

    def _telling(self) -> Steps[None]:
        for id_ in sorted(self._rows):
            rows = yield Statement(_SELECT_EFFECTS, (id_,))
            for (text,) in rows:
                yield from effects.decode(text)
                yield Statement(_DELETE_EFFECTS, (id_,))
