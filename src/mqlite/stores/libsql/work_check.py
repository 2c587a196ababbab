"""Ends the claim of an empty queue within its first request, so that a poll does not hold the
server's write lock across a round trip.

The request has a query that fails on purpose if there is no work, as the version check does. The
server then skips the claim's statements, and rolls back.
"""

from __future__ import annotations

from typing import Final

from mqlite.engine.operations import ClaimOutline
from mqlite.engine.state import fifo
from mqlite.engine.statements import Sql
from mqlite.stores.libsql.hrana import Query

_ANY_WORK: Final = Sql.no_lock(f"""
    CASE WHEN (SELECT 1 FROM mqlite_attempts WHERE queue_id = :queue_id AND attempt_id = :attempt_key) = 1 THEN 1
         WHEN (SELECT 1 FROM mqlite_attempts WHERE queue_id = :queue_id AND attempt_id = :old_attempt_key) = 1 THEN 1
         WHEN :only_replays THEN 0
         WHEN (SELECT 1 FROM mqlite_messages AS this
                WHERE queue_id = :queue_id AND {fifo.is_claimable_sql("this")}
                  AND (expires_at = 0 OR expires_at > :now)
                ORDER BY priority DESC, sort_at, seq LIMIT 1) = 1 THEN 1
         WHEN (SELECT 1 FROM mqlite_follow_ups WHERE due_at <= :now ORDER BY due_at LIMIT 1) = 1 THEN 1
         WHEN (SELECT 1 FROM mqlite_messages
                WHERE queue_id = :queue_id AND state = 'active' AND expires_at > 0
                  AND expires_at <= :expired_by ORDER BY expires_at LIMIT 1) = 1 THEN 1
         ELSE 0 END
""")
"""An expression: whether there is a batch to replay, a ready message, a due follow-up, or a message
to expire."""
_SELECT_ANY_WORK: Final = f"SELECT {_ANY_WORK.text}"
_FAIL_WITHOUT_WORK: Final = f"SELECT json(CASE WHEN {_ANY_WORK.text} = 1 THEN '0' ELSE 'none' END)"


class NoWork(Exception):
    """The claim would find nothing, and the server has rolled back its transaction."""


def work_check_queries(claim: ClaimOutline) -> list[Query]:
    """Returns the queries that raise NoWork.

    A deliberate failure has the same error code as a real one, such as a missing table. So the first
    query evaluates the same expression without failing on purpose, and gets any real error.
    """
    keys = claim.attempt_keys or (None,)
    params = _ANY_WORK.bind(
        queue_id=claim.queue_id,
        attempt_key=keys[0],
        old_attempt_key=keys[-1],
        only_replays=claim.only_replays,
        now=claim.now,
        expired_by=claim.now if claim.is_expiry_due else 0,
    )
    return [
        Query(_SELECT_ANY_WORK, params),
        Query(_FAIL_WITHOUT_WORK, params, error_on_failure=NoWork),
    ]
