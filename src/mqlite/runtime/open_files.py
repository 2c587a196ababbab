"""Keeps connections from using up the files that the process may open."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import Final

if sys.platform != "win32":
    import resource

_WANTED_LIMITS: Final = (1_048_576, 65_536, 24_576, 10_240)
"""macOS reports no hard limit, but refuses a soft one above a maximum that depends on the machine."""
_MAX_RESERVED_FILES: Final = 256


def raise_soft_limit() -> None:
    """Lets the process open as many files as the system allows."""
    if sys.platform != "win32":
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        for wanted in _WANTED_LIMITS:
            limit = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
            if soft == resource.RLIM_INFINITY or soft >= limit:
                return
            with suppress(ValueError, OSError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
                return


def max_lasting_connections() -> int:
    """Returns how many connections may stay open. The remaining files are for the database, and for
    connections that close after one request."""
    limit = _soft_limit()
    return limit - min(limit // 2, _MAX_RESERVED_FILES)


def max_connections() -> int:
    """Returns how many connections may be open, including those that close after one request."""
    lasting = max_lasting_connections()
    return lasting + (_soft_limit() - lasting) // 4


def _soft_limit() -> int:
    if sys.platform != "win32":
        soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        if soft != resource.RLIM_INFINITY:
            return soft
    return sys.maxsize
