"""Parks a job whose handler has stopped partway, for example to wait for a time or a signal.

To *park* a job is to end the worker's lease on it, so that the job waits in the database until it
can continue. The handler asks for this with a `ParkOutcome`, which holds the request to send.

`claim` is the worker's record of the lease, and `message._runner` sends requests to the database.
"""

from __future__ import annotations

from inspect import isawaitable, iscoroutine
from typing import Any

from mqlite.errors import LockLost, OutcomeUnknown, Unavailable
from mqlite.receiver.attempt_reports import attach_attempt_report
from mqlite.receiver.outcomes import RELEASE, Outcome, ParkOutcome, release_with_reason
from mqlite.receiver.state import Claim
from mqlite.requests.base import RequestGenerator, run_requests, run_requests_async


def roll_back_and_park(claim: Claim, message: Any, outcome: ParkOutcome) -> Outcome:
    """Rolls back the transactions that the job left open, and then parks the job."""
    for roll_back in outcome.rollbacks:
        rollback_result = roll_back()
        if iscoroutine(rollback_result):
            # The job ran async code in an event loop of its own, and used an async connection.
            # That loop has ended, so skip the rollback. `close` avoids a "never awaited" warning.
            rollback_result.close()
    return run_requests(message._runner, _park(claim, outcome))


async def roll_back_and_park_async(claim: Claim, message: Any, outcome: ParkOutcome) -> Outcome:
    for roll_back in outcome.rollbacks:
        rollback_result = roll_back()
        if isawaitable(rollback_result):
            await rollback_result
    return await run_requests_async(message._runner, _park(claim, outcome))


def _park(claim: Claim, outcome: ParkOutcome) -> RequestGenerator[Outcome]:
    """Yields the request that parks a job, for `run_requests` to send. Returns the final outcome of
    the attempt."""
    request: Any = attach_attempt_report(outcome.request, claim.batch, claim.message, claim.now())
    if request.attempt is not None:
        request.attempt.reason = outcome.reason
    try:
        yield request
    except (Unavailable, OutcomeUnknown, LockLost) as error:
        # Return the job to its queue. The job will run again, and be parked at the same point.
        return release_with_reason(f"not parked: {error}", delay=1)
    # The caller expects an outcome. `RELEASE` normally returns a message to its queue. Here it has
    # no effect, because parking has already ended the lease.
    return RELEASE
