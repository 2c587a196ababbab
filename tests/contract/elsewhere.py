"""A queue whose sender, receiver and administrator are three processes on one file.

The test's own process receives and settles. Two others, which live as long as it does, carry out the
sends and the administrative requests. So a stale cache in any of them shows.
"""

from __future__ import annotations

import atexit
import os
import pickle
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from typing import Any

import mqlite
from mqlite.clock import ManualClock
from mqlite.requests import jobs, publishing, sending
from mqlite.requests.base import Request

ROLES = ("sender", "administrator")
_ADMINISTRATIVE = ("queues", "topics", "keys", "schedules")


class Process:
    """Carries out calls on the handles that it has open, one at a time."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._process = subprocess.Popen(
            [sys.executable, __file__],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={**os.environ, "PYTHONSAFEPATH": "1"},
        )
        atexit.register(self._process.communicate)

    def call(self, verb: str, path: str, now: int, argument: Any = None) -> Any:
        with self._lock:
            self._process.stdin.write(pickle.dumps((verb, path, now, argument)))
            self._process.stdin.flush()
            result, error = pickle.load(self._process.stdout)
        if error is not None:
            raise error
        return result


@cache
def _process(role: str) -> Process:
    return Process()


class Spread(mqlite.Embedded):
    """The receiver's handle, which passes the requests of other roles on. It keeps those of the
    `own_roles`, for a test that looks into their process."""

    own_roles: tuple[str, ...] = ()

    def do(self, request: Request[Any], /) -> Any:
        module = type(request).__module__.rpartition(".")[2]
        if isinstance(request, sending.Send | jobs.Enqueue) or (
            isinstance(request, publishing.Publish) and request.wait
        ):
            role = "sender"
        elif module in _ADMINISTRATIVE:
            role = "administrator"
        else:
            return super().do(request)
        if role in self.own_roles:
            return super().do(request)
        self.core.store.check_usable()
        return _process(role).call("do", str(self.opened.location), self.clock.now(), request)


@contextmanager
def spread(path: str, **options: Any) -> Iterator[Spread]:
    theirs = {name: value for name, value in options.items() if name not in ("clock", "logger")}
    with ExitStack() as stack:
        mq = stack.enter_context(Spread(mqlite.open(path, share=True, **options).opened))
        for role in ROLES:
            _process(role).call("open", path, mq.clock.now(), theirs)
            stack.callback(_process(role).call, "close", path, 0)
        stack.callback(setattr, mq, "own_roles", ROLES)  # closing makes requests too
        yield mq


def _serve() -> None:
    handles: dict[str, mqlite.Embedded] = {}
    while sys.stdin.buffer.peek():
        verb, path, now, argument = pickle.load(sys.stdin.buffer)
        result = error = None
        try:
            if verb == "open":
                handles[path] = mqlite.open(path, share=True, clock=ManualClock(now), **argument)
            elif verb == "close":
                handles.pop(path).close()
            else:
                handles[path].clock.set(now)
                result = handles[path].do(argument)
        except Exception as raised:
            error = raised
        sys.stdout.buffer.write(pickle.dumps((result, error)))
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    _serve()
