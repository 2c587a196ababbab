"""Keeps a client whose machine has died from holding its locks, although its connection stays open.

The server can wait for such a client in three ways, and each needs its own limit:

- Between two statements of a transaction, `idle_in_transaction_session_timeout` ends the session.
- In the middle of a statement's request or response, no timeout applies. The server's TCP
  keepalives then end the session, if the client is connected directly.
- A pooler or proxy acknowledges those keepalives itself. So other mqlite processes look for sessions
  that have stalled in the middle of a statement, and end them.

Only mqlite's own operations have these limits, because mqlite can run those again.
"""

from __future__ import annotations

from time import monotonic
from typing import Final

from psycopg.errors import InsufficientPrivilege

from mqlite.stores.postgres import jit, settings
from mqlite.stores.postgres.clock import TIME_NS_SQL
from mqlite.stores.postgres.connections import Connection

LIMIT_S = 15.0
"""How long a silent client keeps its locks at most."""
_SLOW_CLIENT_LIMIT_S: Final = 600.0

STATEMENT_MARK: Final = "/* mqlite: retried if it stalls */"
"""The start of a statement whose session another process may end."""

# The settings last for the session, so that they also cover a statement without a transaction. A
# pooler would pass them on to others, but it reports a process id that is not the session's. On
# Linux, `tcp_user_timeout` replaces the count of keepalives, so it must not exceed their total.
_CONFIGURE_SESSION: Final = f"""
    SELECT {jit.OFF_IN_SESSION}, CASE WHEN least(idle, pause, probes) > 0 THEN concat(
           set_config('tcp_keepalives_idle', idle::text, false),
           set_config('tcp_keepalives_interval', pause::text, false),
           set_config('tcp_keepalives_count', probes::text, false),
           set_config('tcp_user_timeout', least(timeout, 1000 * (idle + pause * probes))::text, false)) END
      FROM (SELECT least(nullif(current_setting('tcp_keepalives_idle')::int, 0), $2) AS idle,
                   least(nullif(current_setting('tcp_keepalives_interval')::int, 0), 2) AS pause,
                   least(nullif(current_setting('tcp_keepalives_count')::int, 0), $2) AS probes,
                   nullif(current_setting('tcp_user_timeout')::int, 0) AS timeout) AS stricter
     WHERE pg_backend_pid() = $1
"""
_CONFIGURE_AND_INSPECT: Final = f"""
    WITH configured AS MATERIALIZED ({_CONFIGURE_SESSION})
    SELECT EXISTS (SELECT FROM configured), {settings.UNSUPPORTED_SETTING_SQL}, {TIME_NS_SQL}
"""
LIFT_TCP_LIMITS: Final = "; ".join(
    f"SET LOCAL tcp_{name} TO DEFAULT"
    for name in ("keepalives_idle", "keepalives_interval", "keepalives_count", "user_timeout")
)
"""Gives an application's transaction the server's own settings."""
_END_STALLED_SESSIONS: Final = f"""
    SELECT pg_terminate_backend(pid) FROM pg_stat_get_activity(NULL)
     WHERE state = 'active' AND wait_event IN ('ClientRead', 'ClientWrite')
       AND state_change < clock_timestamp() - make_interval(secs => $1)
       AND starts_with(query, '{STATEMENT_MARK}') AND pg_get_userbyid(usesysid) = session_user
"""


def _check_interval_s() -> float:
    return LIMIT_S / 3


def shortest_limit_s() -> float:
    """Returns the shortest silence that can end a session."""
    return LIMIT_S - _check_interval_s()


def configure_session(connection: Connection) -> tuple[str | None, int]:
    """If the connection is direct, makes the server close it once this machine stops acknowledging its
    packets. To save round trips, the same statement turns off JIT compilation, and returns any
    unsupported setting and the server's time."""
    parameters = connection.info.backend_pid, max(int(LIMIT_S / 3), 1)
    [row] = connection.execute(_CONFIGURE_AND_INSPECT, parameters).fetchall()
    connection.is_jit_off, unsupported_setting, time_ns = row
    return unsupported_setting, time_ns


def limit_idle_time_sql(*, is_client_slow: bool = False) -> str:
    """Returns an SQL expression that limits the pauses in the current transaction, unless the
    session's own limit is stricter."""
    limit = f"{(_SLOW_CLIENT_LIMIT_S if is_client_slow else LIMIT_S) * 1000:.0f}ms"
    name = "idle_in_transaction_session_timeout"
    return (
        f"CASE WHEN current_setting('{name}')::interval NOT BETWEEN '1ms' AND '{limit}'"
        f" THEN set_config('{name}', '{limit}', true) END"
    )


class StalledSessionCheck:
    """Regularly ends this role's sessions that have stalled in the middle of a marked statement."""

    def __init__(self) -> None:
        self._due_at = monotonic() + _check_interval_s()

    def run_if_due(self, connection: Connection) -> None:
        if monotonic() >= self._due_at:
            self._due_at = monotonic() + _check_interval_s()
            try:
                connection.execute(_END_STALLED_SESSIONS, (shortest_limit_s(),))
            except InsufficientPrivilege:  # Some hosts forbid it. `status` still names the session.
                self._due_at = float("inf")
