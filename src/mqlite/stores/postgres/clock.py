"""The time of the database: machines whose clocks differ share the same leases."""

from __future__ import annotations

import time
from typing import Final

from mqlite.clock import SystemClock
from mqlite.stores.postgres.connections import Connection

ASK_EVERY_S: Final = 10.0
_QUESTIONS: Final = 5
_SELECT_TIME: Final = "SELECT (extract(epoch FROM clock_timestamp()) * 1000000000)::bigint"


class DatabaseClock(SystemClock):
    """The server's time, counted on by this machine's steady clock. Until it has been asked, it is
    this machine's."""

    def __init__(self) -> None:
        self._ahead = time.time_ns() - time.monotonic_ns()
        self._set = False

    def now(self) -> int:
        return (time.monotonic_ns() + self._ahead) // 1_000_000

    def ask(self, connection: Connection) -> None:
        """Set it by the server behind a connection on which every statement commits by itself."""
        answers = []
        for _ in range(_QUESTIONS):
            asked = time.monotonic_ns()
            [(there,)] = connection.execute(_SELECT_TIME).fetchall()
            answers.append((time.monotonic_ns() - asked, there - asked))
            took, most = answers[-1]
            if self._set and most - took <= self._ahead <= most:
                return
        self._set = True
        took, most = min(answers)  # the quickest answer is wrong by the least
        # A busy process gets slow answers, which must not replace a better estimate that fits them.
        if not most - took <= self._ahead <= most:
            self._ahead = most - took // 2
