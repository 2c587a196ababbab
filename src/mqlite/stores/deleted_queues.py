"""Frees the counters of the queues that other processes have deleted.

A process that takes metrics learns of such deletions anyway. One that only publishes would keep a
counter for every subscription that its topic has ever had.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from mqlite.engine.admin import inventory
from mqlite.engine.operations import Operation
from mqlite.errors import MqliteError
from mqlite.observation.effects import MessageEventCounter
from mqlite.runtime import forks
from mqlite.runtime.lasting import new_lasting_thread, no_restart


def check_in_background(counter: MessageEventCounter, run: Callable[[Operation[Any]], Any]) -> None:
    """The counter calls this while it counts a commit, which must not wait for a query."""

    def check() -> None:
        try:
            with suppress(MqliteError):  # The next check frees them.
                ids = counter.counted_queue_ids()
                for queue_id in sorted(ids - run(inventory.find_existing(ids))):
                    counter.record_queue_deleted(queue_id)
        finally:
            counter.plan_next_check()

    with suppress(RuntimeError):  # No thread can start at the interpreter's exit.
        if not forks.is_prefork_master():
            new_lasting_thread(check, "mqlite-deleted-queues", no_restart(lambda _: None)).start()
            return
    counter.plan_next_check()
