"""Plans that apply what code declares, at a start or a heartbeat, and log the changes."""

from __future__ import annotations

from mqlite.embedded import operator_log
from mqlite.embedded.core import OpenDatabase
from mqlite.engine.admin.declaring import applying
from mqlite.engine.admin.declaring.kind import PERMISSIONS, Caller, Note
from mqlite.engine.steps import TransactionPlan
from mqlite.errors import InvalidArgument
from mqlite.requests.activity import Heartbeat
from mqlite.requests.declaring import MAX_DECLARATIONS, StoreDeclarations, StoreDeclarationsWithKey


def store(database: OpenDatabase, request: StoreDeclarations) -> TransactionPlan[list[str]]:
    declarations = request.declarations
    if len(declarations) > MAX_DECLARATIONS or any(e.kind == "subscription" for e in declarations):
        raise InvalidArgument(f"give at most {MAX_DECLARATIONS} declarations, and no subscription")
    granted = request.permissions if isinstance(request, StoreDeclarationsWithKey) else PERMISSIONS
    caller = Caller(database.max_message_bytes, PERMISSIONS - granted)
    notes = yield from applying.store(declarations, caller)
    # As for a `CreateSchedule`, a creation is logged only if it comes over HTTP.
    _log([e for e in notes if e.action != "CreateSchedule" or operator_log.named_operator()])
    return [each.warning for each in notes if each.warning]


def apply_waiting(database: OpenDatabase, request: Heartbeat) -> TransactionPlan[None]:
    if request.worker and not (request.draining or request.stopped):
        _log((yield from applying.apply_waiting(request.worker, database.max_message_bytes)))


def _log(notes: list[Note]) -> None:
    for each in notes:
        if each.action:
            operator_log.log_change(each.action, {"queue": each.queue or None, "name": each.name})
