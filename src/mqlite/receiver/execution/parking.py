"""Parks a job whose handler has stopped partway, for example to wait for a time or a signal.

To *park* a job is to end the worker's lease on it, so that the job waits in the database until it
can continue. The handler asks for this with a `ParkOutcome`, which holds the request to send.
"""

from __future__ import annotations

from typing import Any

from mqlite.errors import GATHER_CYCLE, InvalidArgument, LockLost, OutcomeUnknown, Unavailable
from mqlite.receiver.attempt_reports import attach_attempt_report
from mqlite.receiver.outcomes import RELEASE, Outcome, ParkOutcome, Reject, release_with_reason
from mqlite.receiver.state import Claim
from mqlite.requests.base import RequestGenerator
from mqlite.requests.resumable import Gather, Park


def park(claim: Claim, outcome: ParkOutcome) -> RequestGenerator[Outcome]:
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
    except InvalidArgument as error:
        if error._reason != GATHER_CYCLE:
            raise
        # Every retry would find the same cycle, and its other jobs would stay blocked meanwhile.
        return Reject("InvalidArgument", str(error))
    claim.parked_wait = _describe_wait(outcome)
    # The caller expects an outcome. `RELEASE` normally returns a message to its queue. Here it has
    # no effect, because parking has already ended the lease.
    return RELEASE


def _describe_wait(outcome: ParkOutcome) -> str:
    match outcome.request:
        case Park(kind="wait", name=name):
            return f"waits for the signal {name}"
        case Park(kind="sleep", name=name):
            return f"waits for the end of the sleep {name}"
        case Gather(name=name):
            return f"waits for the children of {name}"
    return f"continues in a new run, because {outcome.reason}"
