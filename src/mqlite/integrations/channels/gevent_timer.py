"""Keeps the layer's calls from hanging under gevent, as in Celery's or gunicorn's gevent workers.

gevent runs an executor's threads as greenlets on the event loop's own thread. Since Python 3.13.12
and 3.14.3, asyncio does not wake the loop for a result from that thread, so the caller waits until
some timer is due. gevent tracks this as its issue 2213.
"""

from __future__ import annotations

import asyncio
from collections.abc import Generator
from contextlib import contextmanager
from typing import Final

from mqlite.runtime.forks import is_gevent_patched

_INTERVAL_S: Final = 0.005


@contextmanager
def waking_loop_under_gevent() -> Generator[None]:
    """Wraps a call that may wait for an executor. Under gevent, a timer repeats meanwhile."""
    if not is_gevent_patched():
        yield
        return
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def repeat() -> None:
        nonlocal timer
        timer = loop.call_later(_INTERVAL_S, repeat)

    timer = loop.call_later(_INTERVAL_S, repeat)
    try:
        yield
    finally:
        timer.cancel()
