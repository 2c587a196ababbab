"""`mqlite worker --processes`: the same command in several processes, each replaced when it dies.

The one that was started only looks after them: it opens no queue, and never imports the handlers.
"""

from __future__ import annotations

import logging
import multiprocessing
import sys
import threading
import time
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from multiprocessing.connection import Connection
from typing import Final

from mqlite.cli import OK, TERMINATED, main
from mqlite.receiver.shutdown import caught
from mqlite.receiver.workers import Workers

_LOOK_UP: Final = 0.2
_AT_ONCE: Final = 10
"""A process that has lived for less than so many seconds is replaced after a pause."""
_LONGEST_PAUSE: Final = 60
_WELL: Final = (OK, TERMINATED, -15)
"""How a process ends that was told to; the others, before it has begun."""
_log: Final = logging.getLogger("mqlite.receiver")

Tally = Mapping[str, Mapping[str, int]]
"""What became of messages, by queue."""


class _Keeper(threading.Thread):
    """Keeps one process at work, whichever that is."""

    def __init__(self) -> None:
        super().__init__(daemon=True)
        self.works = False
        """Whether the handlers were found. One that has not even these is not replaced."""
        self.tally: dict[str, Counter[str]] = {}
        self.code: int | None = OK
        self._orders: Connection | None = None
        self._stopping = threading.Event()

    def tell(self, order: str) -> None:
        """To be repeated: a process may just be taking the place of another."""
        self._stopping.set()
        if self._orders is not None:
            with suppress(OSError):
                self._orders.send(order)

    def run(self) -> None:
        pause = 0
        while not self._stopping.is_set():
            began = time.monotonic()
            self._work()
            if self._stopping.is_set() or not self.works:
                return
            lived = time.monotonic() - began
            pause = 0 if lived > _AT_ONCE else min(max(2 * pause, 1), _LONGEST_PAUSE)
            how = "a process has ended with code %s, and is replaced in %d s"
            _log.warning(how, self.code, pause)
            self._stopping.wait(pause)

    def _work(self) -> None:
        """Run one process to its end."""
        spawning = multiprocessing.get_context("spawn")
        self._orders, theirs = spawning.Pipe()
        process = spawning.Process(target=_begin, args=[theirs])
        process.start()
        theirs.close()
        with suppress(EOFError, OSError):
            while True:
                for queue, counts in self._orders.recv().items():
                    self.tally.setdefault(queue, Counter()).update(counts)
                self.works = True
        process.join()
        self.code = process.exitcode


def supervise(number: int) -> tuple[Tally, bool]:
    """Keep so many processes at work until a signal comes, and pass that on; answers what became of
    the messages of all that were not killed, and whether the last ones have ended well.

    The first one has to find the handlers before there are others."""
    signals: list[None] = []
    keepers = [_Keeper() for _ in range(number)]
    with caught(lambda: signals.append(None)):
        keepers[0].start()
        while any(keeper.is_alive() for keeper in keepers):
            time.sleep(_LOOK_UP)
            for keeper in keepers:
                if signals:
                    keeper.tell("stop" if len(signals) == 1 else "abandon")
                elif keepers[0].works and keeper.ident is None:
                    keeper.start()
    total: dict[str, Counter[str]] = {}
    for keeper in keepers:
        for queue, counts in keeper.tally.items():
            total.setdefault(queue, Counter()).update(counts)
    return total, all(keeper.code in _WELL for keeper in keepers)


_supervisor: Connection | None = None


def supervised() -> bool:
    """Whether this is one of the processes."""
    return _supervisor is not None


def _begin(supervisor: Connection) -> None:
    global _supervisor
    _supervisor = supervisor
    sys.exit(main())


def obey(workers: Workers) -> None:
    """Stop these when the supervisor says so, or is gone."""
    threading.Thread(target=_obey, args=[workers], daemon=True).start()
    report({})


def report(tally: Tally) -> None:
    """Tell the supervisor what became of messages."""
    assert _supervisor is not None
    with suppress(OSError):
        _supervisor.send(tally)


def _obey(workers: Workers) -> None:
    assert _supervisor is not None
    while True:
        try:
            order = _supervisor.recv()
        except (EOFError, OSError):
            order = "stop"
            time.sleep(_LOOK_UP)
        if order == "abandon":
            workers.abandon()
        else:
            workers.stop()
