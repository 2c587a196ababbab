"""Reads the facts that an older broker gives only as text. Released clients read the same texts, so
this version's broker must keep them."""

from typing import Final

from msgspec.structs import replace

from mqlite.errors import GATHER_CYCLE
from mqlite.runtime.lazy_regex import lazy_regex
from mqlite.types.activity import JOBS_REMAIN_WARNING, BulkProgress
from mqlite.wire.responses import NO_SUCH_PATH

_UNKNOWN_FIELD: Final = lazy_regex(r"[\w :]*unknown field [`'\"](\w+)[`'\"]")
_MISSING_NAME: Final = lazy_regex(
    r"(queue|topic) '([^'\\]+)' does not exist|.* no (schedule|subscription) '([^'\\]+)'"
)


def lacks_operation(status: int, message: str) -> bool:
    """For Go mqlite, and any release that is older than the operation."""
    return status == 404 and message.startswith(NO_SUCH_PATH)


def find_unknown_field(status: int, message: str) -> str:
    """For Go mqlite, and any release that is older than the field."""
    # Match only at the start, because the rest of a message may quote the caller's input.
    return match[1] if status == 400 and (match := _UNKNOWN_FIELD.match(message)) else ""


def find_reason(status: int, message: str) -> tuple[str, ...]:
    """For releases up to 0.7, which send no `REASON_HEADER`."""
    if status == 404 and (match := _MISSING_NAME.fullmatch(message)):
        return ("missing", *filter(None, match.groups()))
    return GATHER_CYCLE if "gather would wait forever" in message else ()


def add_jobs_remain(step: BulkProgress) -> BulkProgress:
    """For releases up to 0.7, which lack that field."""
    return replace(step, jobs_remain=True) if JOBS_REMAIN_WARNING in step.warning else step
