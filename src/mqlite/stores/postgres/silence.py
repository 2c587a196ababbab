"""Detects a PostgreSQL connection that has stopped responding, and fails the call that waits on it.

That happens, for example, if the connection leads to a proxy whose server is gone. A plain timeout
would also cut off long statements. So after a period of silence we *check* the server: we open a
second connection, and ask whether the statement is still running. If it is, we keep waiting.

A full pooler accepts the check's login, and then holds back its statement too. The server then
counts as busy, although a frozen server behind a pooler looks the same.
"""

from __future__ import annotations

import re
import selectors
from collections.abc import Callable, Generator
from contextlib import closing, suppress
from enum import Enum
from math import inf
from time import monotonic
from typing import Any, Final, TypeVar

import psycopg

from mqlite.engine.operations import Row
from mqlite.runtime.threads import new_daemon_thread
from mqlite.stores.postgres.failures import mark_connection_lost
from mqlite.stores.postgres.host_history import Address, HostHistory

T = TypeVar("T")

SILENCE_BEFORE_CHECK_S = 3.0
"""How long a call may go without a response before the server is checked, and the interval between
checks. A dead server is noticed after three intervals, which leaves time to renew a default lease
on its successor."""
_PATIENT_FACTOR: Final = 3
_CLOSE_CHECK_AFTER_S: Final = 0.5
_CLOSE_CHECK_TIMEOUT_S: Final = 2.0
_MAX_INCONCLUSIVE_S: Final = 600.0
"""The call fails if the checks cannot learn the statement's state for this long. The time is long,
because a server that refuses the check's login may still be running the call."""
_POOL_TIMEOUT_TEXT: Final = "query_wait_timeout"
"""PgBouncer's error for a statement that it has held back for too long. All its errors have the same
SQLSTATE."""
_REPORTS_TIMEOUTS: Final = [*map(int, re.findall(r"\d+", psycopg.__version__))] >= [3, 2, 11]
"""Earlier versions of psycopg report a socket as ready even if their wait has timed out."""

_IS_WORKING: Final = """
    (state IS NULL OR state = 'disabled' OR (
        state NOT LIKE 'idle%' AND wait_event IS DISTINCT FROM 'ClientRead'
        AND wait_event IS DISTINCT FROM 'ClientWrite'))
"""
"""SQL: whether a session is running a statement, and not waiting for its client. If the server does
not report a session's state, the session counts as working."""
_IS_OUR_USERS_SESSION: Final = (
    "usename = session_user AND datname = current_database() AND pid <> pg_backend_pid()"
)
_SECONDS_AGO: Final = "clock_timestamp() - make_interval(secs => $1)"
"""SQL for the time that was `$1` seconds ago."""
_SELECT_SESSION_IS_WORKING: Final = f"""
    SELECT {_IS_WORKING} OR state_change > {_SECONDS_AGO} FROM pg_stat_activity WHERE {_IS_OUR_USERS_SESSION} AND pid = $2
"""
"""Selects whether the session `$2` is working. A session that became idle within the last `$1`
seconds also counts as working, because its response may still be on the way."""
_SELECT_ANY_WORKING_SESSION: Final = f"""
    SELECT true FROM pg_stat_activity
     WHERE {_IS_OUR_USERS_SESSION} AND {_IS_WORKING} AND coalesce(query_start < {_SECONDS_AGO}, true) LIMIT 1
"""
"""Selects a row if any session has been working for `$1` seconds. A connection pooler, such as
PgBouncer, hides which session runs our statement. So any long statement may be ours."""
_END_SESSION: Final = f"""
    SELECT pg_terminate_backend(pid) FROM pg_stat_activity
     WHERE {_IS_OUR_USERS_SESSION} AND pid = $1 AND application_name = $2 AND xact_start IS NOT NULL
"""
"""Ends the session with the process id `$1` and the application name `$2`, if it is in a
transaction."""


class _Finding(Enum):
    """The result of one check. The values appear in the error message."""

    WORKING = "working"
    NOT_RUNNING = "the server is not running the statement"
    UNREACHABLE = "the server accepts no new connection"
    INCONCLUSIVE = "the server does not say whether it is running the statement"


class WatchedConnection(psycopg.Connection[Row]):
    """A connection that does not wait forever. If a call gets no response and the server does not
    seem to be working on it, the connection closes itself and raises OperationalError."""

    open_check_connection: Callable[[WatchedConnection, float], WatchedConnection] | None = None
    """Opens the *check connection*: a second connection to the same server, with the given timeout.
    A check connection is never checked itself, so this attribute is None there. If a check
    connection goes silent, its call simply times out."""
    is_patient = True
    """Whether checks are less frequent. That suits work that mqlite cannot retry, such as an
    application's transaction or a migration."""
    is_jit_off = False
    """Whether the whole session has that setting; see `jit.py`."""
    check_timeout_s = 0.0
    """How long a check connection waits for a response."""
    was_closed_for_silence = False
    history: HostHistory
    address: Address
    opened_at: float
    on_deallocate_all: Callable[[], None] | None = None
    """Called when psycopg drops all prepared statements, as it does after a rollback."""

    @property
    def is_suspect(self) -> bool:
        """Whether another connection to this server has gone silent since this one was opened. This
        one is then probably dead too."""
        return self.history.went_silent_at(self.address) >= self.opened_at

    def _deallocate(self, name: bytes | None) -> Any:  # psycopg has no public hook for this.
        if name is None and self.on_deallocate_all:
            self.on_deallocate_all()
        return super()._deallocate(name)

    def wait(self, gen: Any, *args: Any, **kwargs: Any) -> Any:
        try:
            return super().wait(self._watched(gen), *args, **kwargs)
        except psycopg.Error as error:
            if self.closed:
                mark_connection_lost(error)
                if not self.was_closed_for_silence:
                    self._record_disconnect(error)
            raise

    def _record_disconnect(self, error: psycopg.Error) -> None:
        self.history.refused_at = monotonic()
        if _POOL_TIMEOUT_TEXT in str(error):
            self.history.held_back_at = monotonic()
        elif error.sqlstate:
            # A pooler also holds back statements until it finds that its server has stopped.
            self.history.held_back_at = 0.0

    def _watched(self, gen: Generator[Any, Any, T]) -> Generator[Any, Any, T]:
        """Wraps psycopg's I/O generator, to notice silence.

        psycopg resumes the generator several times a second. Each time it sends a value that says
        whether the socket is ready. A false value means that the server is still silent.
        """
        silence: _Silence | None = None
        has_response = False  # Some of psycopg's calls only send, and some do no I/O at all.
        try:
            wait_request = next(gen)
            while True:
                ready = yield wait_request
                if ready and (_REPORTS_TIMEOUTS or self._is_ready_for(wait_request)):
                    silence = None
                    has_response = has_response or bool(ready & selectors.EVENT_READ)
                elif silence is None:
                    silence = _Silence(self)
                else:
                    silence.on_still_silent()
                wait_request = gen.send(ready)
        except StopIteration as end:
            if has_response and not self.closed:
                self.history.responded_at = monotonic()
            result: T = end.value
            return result

    def _is_ready_for(self, events: int) -> bool:
        with suppress(OSError), selectors.DefaultSelector() as selector:
            selector.register(self.pgconn.socket, events)
            return bool(selector.select(0))
        return True  # The process has no file descriptor left for the check.


class _Silence:
    """Tracks one period without a response."""

    def __init__(self, connection: WatchedConnection) -> None:
        self._connection = connection
        self._began = monotonic()
        self._interval_s = SILENCE_BEFORE_CHECK_S * (
            _PATIENT_FACTOR if connection.is_patient else 1
        )
        self._check_timeout_s = 2 * self._interval_s
        self._next_check_at = self._began + (connection.check_timeout_s or self._interval_s)
        self._first_found_at: dict[_Finding, float] = {}
        """When each result first occurred, since the statement was last found running."""
        self._reason_to_give_up: _Finding | None = None
        """The result of the check that made us give up, or None while we keep waiting."""

    def on_still_silent(self) -> None:
        """Checks the server if that is due. Call it each time the driver wakes without a response.

        A decision to give up takes effect only in the next call, so that a response that arrived
        during the check is still read.
        """
        if self._reason_to_give_up is not None:
            self._give_up(self._reason_to_give_up)
        is_check_connection = self._connection.open_check_connection is None
        if is_check_connection:
            # A shutdown waits less long than a check does, so it needs this fact immediately.
            self._connection.history.held_back_at = monotonic()
        if (started := monotonic()) < self._next_check_at:
            return
        if is_check_connection:
            # Make the check fail, without opening a third connection.
            self._reason_to_give_up = _Finding.NOT_RUNNING
            return
        finding = self._check_server()
        self._next_check_at = started + self._interval_s
        if finding is _Finding.WORKING:
            self._connection.history.found_busy_at = monotonic()
            self._first_found_at.clear()
            return
        tolerated_s = {
            _Finding.NOT_RUNNING: self._interval_s,
            _Finding.UNREACHABLE: self._check_timeout_s,
            _Finding.INCONCLUSIVE: _MAX_INCONCLUSIVE_S,
        }[finding]
        # A timeout can end slightly early, which must not cost a further check.
        if monotonic() - self._first_found_at.setdefault(finding, started) >= 0.9 * tolerated_s:
            self._reason_to_give_up = finding

    def _check_server(self) -> _Finding:
        connection = self._connection
        assert connection.open_check_connection is not None
        try:
            checker = connection.open_check_connection(connection, self._check_timeout_s)
        except psycopg.Error as error:
            # "FATAL:" marks a refusal by the server itself, which is therefore still alive.
            return _Finding.INCONCLUSIVE if "FATAL:" in str(error) else _Finding.UNREACHABLE
        try:
            if is_direct_connection(checker):
                max_transit_s = self._interval_s / 2
                pid = connection.info.backend_pid
                rows = checker.execute(_SELECT_SESSION_IS_WORKING, (max_transit_s, pid))
            else:
                min_statement_age_s = self._interval_s / 2
                rows = checker.execute(_SELECT_ANY_WORKING_SESSION, (min_statement_age_s,))
            return (
                _Finding.WORKING
                if any(is_working for (is_working,) in rows)
                else _Finding.NOT_RUNNING
            )
        except psycopg.Error:
            return _Finding.INCONCLUSIVE
        finally:
            checker.close()

    def _give_up(self, reason: _Finding) -> None:
        """Closes the silent connection, and raises OperationalError."""
        connection = self._connection
        if reason is _Finding.NOT_RUNNING and connection.open_check_connection is not None:
            # The server may still have the session, whose transaction would keep its locks. End it.
            pid = connection.info.backend_pid
            application_name = connection.info.parameter_status("application_name")
            with (
                suppress(psycopg.Error),
                connection.open_check_connection(connection, self._check_timeout_s) as checker,
            ):
                checker.execute(_END_SESSION, (pid, application_name))
        if connection.open_check_connection is not None:
            connection.history.record_silence(connection.address)
        connection.was_closed_for_silence = True
        connection.pgconn.finish()
        seconds = monotonic() - self._began
        raise psycopg.OperationalError(f"no response for {seconds:.0f} s, and {reason.value}")


class ClosingWait:
    """Waits for a closing store's work, but not for a silent server. Work that is left behind still
    reports its outcome to its own caller."""

    def __init__(self, connect: Callable[[], WatchedConnection]) -> None:
        self._connect = connect
        self.is_server_silent = False

    def run(self, wait: Callable[[float], bool], timeout: float = inf) -> bool:
        """`wait` takes a timeout, and returns whether the work has finished. So does this method."""
        deadline = monotonic() + timeout
        is_finished = wait(0 if self.is_server_silent else min(timeout, _CLOSE_CHECK_AFTER_S))
        while not (is_finished or self.is_server_silent) and (left_s := deadline - monotonic()) > 0:
            check = new_daemon_thread(self._check, "mqlite closing")
            with suppress(RuntimeError):  # Python starts no thread while it exits.
                check.start()
            is_finished = wait(min(left_s, _CLOSE_CHECK_TIMEOUT_S))
            self.is_server_silent = not is_finished and check.is_alive()
        return is_finished

    def _check(self) -> None:
        with suppress(psycopg.Error), closing(self._connect()) as connection:
            connection.execute("SELECT 1")  # A pooler accepts a login without its server.


def is_direct_connection(connection: psycopg.Connection[Row]) -> bool:
    """Whether the connection has a server session of its own, with no pooler in between."""
    [(session,)] = connection.execute("SELECT pg_backend_pid()").fetchall()
    # A pooler reports a made-up process id when the client connects.
    return bool(session == connection.info.backend_pid)
