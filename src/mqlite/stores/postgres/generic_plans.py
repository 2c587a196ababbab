"""Makes a connection plan its claims and completions once, at their first run.

Planning one of these statements takes several times as long as running it. Normally a connection
prepares a statement after five runs, and PostgreSQL plans five more before it keeps a *generic plan*,
which fits any parameters. On a quiet site, many connections never get that far.

So these statements are prepared at their first run, and `FORCE` goes ahead of them in the same round
trip. Its setting ends with the transaction, so a pooler passes nothing on. Nothing is set in an
application's transaction, nor on a connection that cannot prepare statements.

The server can no longer choose a plan for the parameters of one call. Add a statement only if
`test_unrelated_rows.py` and `test_generic_plans.py` show that it reads no more for that. The claim
of receive-and-delete is left out, because its plan for empty tables can use the wrong index.
"""

from __future__ import annotations

from typing import Final

from mqlite.engine.messages import claim_sql, plain_jobs, settle_batch
from mqlite.stores.postgres import completions, jit

STATEMENTS: Final = frozenset(
    (
        claim_sql.LEASE_ONE,
        claim_sql.LEASE_BATCH,
        claim_sql.LEASE_AHEAD,
        claim_sql.LEASE_UNLESS_LAST,
        claim_sql.SELECT_OBSTACLES,
        settle_batch.DELETE_SIMPLE_MESSAGES,
        plain_jobs.COMPLETE,
        completions.COMPLETE,
        completions.COMPLETE_JOBS,
        completions.PROMOTE,
        completions.PROMOTE_OR_LEASE,
    )
)

FORCE: Final = (
    f"{jit.TURN_OFF}, set_config('plan_cache_mode', 'force_generic_plan', true),"
    " set_config('enable_seqscan', 'off', true)"
)
"""A quiet site's tables are nearly empty when the plan is made. PostgreSQL would choose to read
them whole, and still do so once a backlog has arrived. `enable_seqscan` prevents that."""
RESTORE: Final = "SET LOCAL plan_cache_mode TO DEFAULT"
"""Goes ahead of the transaction's next other statement. It leaves `enable_seqscan` off, because
`locking/locker.py` may rely on that."""
