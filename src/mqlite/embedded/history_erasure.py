"""Applies a bulk delete by property to the topics' histories.

The histories come before the queues, so that a running replay cannot add a match to a queue that the
delete has already passed.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from mqlite.engine.activity.bulk_cursor import read_bound
from mqlite.engine.admin import retaining
from mqlite.engine.messages.views import browse
from mqlite.engine.operations import TransactionPlan
from mqlite.errors import InvalidArgument
from mqlite.requests.bulk import BulkStep
from mqlite.runtime.lazy_regex import lazy_regex
from mqlite.types.activity import BulkProgress

_CURSOR: Final = lazy_regex(r"history:(\d{1,18}):(\d{1,18})")
"""A topic's id, and the number at which its history continues."""


def erase_next_page(
    request: BulkStep, criteria: browse.PeekCriteria
) -> TransactionPlan[tuple[BulkProgress, bool]]:
    """Returns the progress, whose cursor is empty once the histories are done, and whether the
    delete goes on to the queues. A delete that selects only jobs or unfinished messages erases
    nothing, but warns of a match."""
    position = _CURSOR.fullmatch(request.cursor)
    selects_by_job = request.job or request.workflow or criteria.matches_only_failed
    if request.action != "delete" or not request.properties or selects_by_job:
        return BulkProgress(), True
    has_foreign_option = request.restore or request.reason or request.priority is not None
    if has_foreign_option:  # The action refuses such an option.
        return BulkProgress(), True
    erases = not request.jobs_only and (not request.states or "completed" in request.states)
    is_bounded = erases and read_bound(request.cursor) is not None
    if request.cursor and not (position or is_bounded):
        return BulkProgress(), True
    topic_id, number = map(int, position.groups()) if position else (0, 0)
    topics = [
        each
        for each in (yield from retaining.list_retaining(topic_id).run())
        if request.queue in ("", each[1])
    ]
    if not topics:
        return BulkProgress(), not (position and request.queue)
    (id_, name), *others = topics
    if is_bounded:
        raise InvalidArgument(
            f"this delete includes the history of topic {name!r}, which a bound cannot cover; select"
            " a queue, or start without a cursor"
        )
    page, count = yield from retaining.erase_page(
        name, criteria, number if id_ == topic_id else 0, dry_run=request.dry_run or not erases
    )
    number, warning = page.next_from_seq, page.warning
    if count and not erases:
        count, number = 0, 0
        warning = f"the history of topic {name!r} keeps matching messages; erase removes them"
    cursor = f"history:{id_}:{number}" if number else f"history:{others[0][0]}:0" if others else ""
    progress = BulkProgress(examined=page.examined, count=count, cursor=cursor, warning=warning)
    if erases and page.warning:  # The filter has failed for a possible match.
        progress = replace(progress, left=(page.warning,))
    return progress, not (cursor or request.queue)


def cursor_of_queues(cursor: str) -> str:
    return "" if _CURSOR.fullmatch(cursor) else cursor
