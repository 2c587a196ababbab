"""Fails a call on a connection that has stopped responding, such as one to a proxy whose server is
gone.

A plain timeout would also cut off long statements. So after a period without a response, the call
opens a new connection, and checks whether the server is still running its statement.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import suppress
from enum import Enum
from time import monotonic
from typing import Any, Final, TypeVar

import psycopg

from mqlite.engine.steps import Row

T = TypeVar("T")

SILENCE_BEFORE_CHECK_S = 10.0
"""The time without a response before the server is checked. The check's timeout is half of this."""
_MAX_UNREACHABLE: Final = 2
"""The call fails after this many checks that could not connect."""
_MAX_INCONCLUSIVE: Final = 60
"""The call fails after this many checks in a row that did not find its statement running. The limit
is high, because a server that is full or refuses the login is still alive."""

_IS_WORKING: Final = """
    (state IS NULL OR state = 'disabled' OR (
        state NOT LIKE 'idle%' AND wait_event IS DISTINCT FROM 'ClientRead'
        AND wait_event IS DISTINCT FROM 'ClientWrite'))
"""
"""SQL: whether a session is running a statement, and not waiting for its client. A session whose
state is hidden counts as working."""
_IS_OUR_USERS_SESSION: Final = (
    "usename = session_user AND datname = current_database() AND pid <> pg_backend_pid()"
)
_SECONDS_AGO: Final = "clock_timestamp() - make_interval(secs => $1)"
_SELECT_SESSION: Final = f"""
    SELECT {_IS_WORKING} OR state_change > {_SECONDS_AGO} FROM pg_stat_activity WHERE {_IS_OUR_USERS_SESSION} AND pid = $2
"""
"""Selects whether the session `$2` is working. It also counts if it became idle within the last
`$1` seconds, because its response may be in transit."""
_SELECT_ANY_SESSION: Final = f"""
    SELECT true FROM pg_stat_activity
     WHERE {_IS_OUR_USERS_SESSION} AND {_IS_WORKING} AND coalesce(query_start < {_SECONDS_AGO}, true) LIMIT 1
"""
"""Selects a row if any session has been working for `$1` seconds. Behind a pooler our session is
not known, so any long statement may be ours."""
_END_SESSION: Final = f"""
    SELECT pg_terminate_backend(pid) FROM pg_stat_activity
     WHERE {_IS_OUR_USERS_SESSION} AND pid = $1 AND application_name = $2 AND xact_start IS NOT NULL
"""
"""Ends the session with the process id `$1` and the application name `$2`, if it is in a
transaction."""


class _Finding(Enum):
    """The result of one check. The values appear in the error message."""

    WORKING = "working"
    LOST = "the server is not running the statement"
    UNREACHABLE = "the server accepts no new connection"
    INCONCLUSIVE = "the server does not say whether it is running the statement"


class WatchedConnection(psycopg.Connection[Row]):
    """A connection that closes itself and raises OperationalError if the server has lost its
    call."""

    open_check_connection: Callable[[WatchedConnection, float], WatchedConnection] | None = None
    """Opens a second connection to the same server, with a timeout, to check on this one. It is
    None on that second connection, whose calls simply time out."""
    went_silent = False
    """Whether this connection was closed because a call got no response."""

    def wait(self, gen: Any, *args: Any, **kwargs: Any) -> Any:
        return super().wait(self._watched(gen), *args, **kwargs)

    def _watched(self, gen: Generator[Any, Any, T]) -> Generator[Any, Any, T]:
        """Wraps psycopg's I/O generator. The driver resumes it several times a second with the
        socket's readiness, which is empty if nothing has happened."""
        silence: _Silence | None = None
        try:
            wait_request = next(gen)
            while True:
                if ready := (yield wait_request):
                    silence = None
                elif silence is None:
                    silence = _Silence(self)
                else:
                    silence.check()
                wait_request = gen.send(ready)
        except StopIteration as end:
            result: T = end.value
            return result


class _Silence:
    """Tracks one period without a response."""

    def __init__(self, connection: WatchedConnection) -> None:
        self._connection = connection
        self._began = monotonic()
        self._check_at = self._began + (
            SILENCE_BEFORE_CHECK_S
            if connection.open_check_connection
            else SILENCE_BEFORE_CHECK_S / 2
        )
        self._findings: list[_Finding] = []
        """The results of the checks since the statement was last found running."""
        self._verdict: _Finding | None = None
        """The finding that has made us decide to give up, or None while we keep waiting."""

    def check(self) -> None:
        """Checks the server if that is due. This method is called each time the driver wakes
        without a response.

        A decision to give up takes effect only the next time, so that a response that arrived
        during the check is still read.
        """
        if self._verdict is not None:
            self._give_up(self._verdict)
        if monotonic() < self._check_at:
            return
        finding = self._check_server()
        self._findings = [] if finding is _Finding.WORKING else [*self._findings, finding]
        if (
            finding is _Finding.LOST
            or self._findings.count(_Finding.UNREACHABLE) >= _MAX_UNREACHABLE
            or len(self._findings) >= _MAX_INCONCLUSIVE
        ):
            self._verdict = finding
        self._check_at = monotonic() + SILENCE_BEFORE_CHECK_S / (
            2 if finding is _Finding.UNREACHABLE else 1
        )

    def _check_server(self) -> _Finding:
        silent = self._connection
        if silent.open_check_connection is None:  # the silent connection is itself making a check
            return _Finding.LOST
        try:
            checker = silent.open_check_connection(silent, SILENCE_BEFORE_CHECK_S / 2)
        except psycopg.Error as error:
            # "FATAL:" marks a refusal by the server itself, which is therefore still alive.
            return _Finding.INCONCLUSIVE if "FATAL:" in str(error) else _Finding.UNREACHABLE
        try:
            if is_direct_connection(checker):
                rows = checker.execute(
                    _SELECT_SESSION, (SILENCE_BEFORE_CHECK_S / 2, silent.info.backend_pid)
                )
            else:
                rows = checker.execute(_SELECT_ANY_SESSION, (SILENCE_BEFORE_CHECK_S / 2,))
            return _Finding.WORKING if any(works for (works,) in rows) else _Finding.LOST
        except psycopg.Error:
            return _Finding.INCONCLUSIVE
        finally:
            checker.close()

    def _give_up(self, verdict: _Finding) -> None:
        """Closes the silent connection, and raises OperationalError."""
        silent = self._connection
        if verdict is _Finding.LOST and silent.open_check_connection is not None:
            # The server may still have the session, whose transaction would keep its locks. End it.
            session = silent.info.backend_pid, silent.info.parameter_status("application_name")
            with (
                suppress(psycopg.Error),
                silent.open_check_connection(silent, SILENCE_BEFORE_CHECK_S / 2) as checker,
            ):
                checker.execute(_END_SESSION, session)
        silent.went_silent = True
        silent.pgconn.finish()
        seconds = monotonic() - self._began
        raise psycopg.OperationalError(f"no response for {seconds:.0f} s, and {verdict.value}")


def is_direct_connection(connection: psycopg.Connection[Row]) -> bool:
    """Whether the connection has a server session of its own, with no pooler in between."""
    [(session,)] = connection.execute("SELECT pg_backend_pid()").fetchall()
    # A pooler reports a made-up process id when the client connects.
    return bool(session == connection.info.backend_pid)
