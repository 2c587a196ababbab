"""Decides which errors the layer waits out."""

from __future__ import annotations

from typing import Final

import mqlite
from mqlite.errors import NOT_A_BROKER
from mqlite.runtime.safe_logging import get_logger

RETRY_PAUSE_S: Final = 1
logger: Final = get_logger("mqlite.channels")


def is_outage(error: BaseException) -> bool:
    if isinstance(error, mqlite.Unavailable | mqlite.OutcomeUnknown):
        return not isinstance(error, mqlite.Closed)
    if isinstance(error, mqlite.Unsupported):  # A restarting gateway can respond with 404.
        return error._reason == NOT_A_BROKER
    # An error without a class of its own is an internal error, or a proxy's page.
    return type(error) is mqlite.MqliteError
