"""Holds file locks in a helper process, so that the application cannot drop them by accident.

A process loses its POSIX locks on a file when it closes any descriptor of that file, for example
after copying the database. Open file description locks do not have this flaw, but some systems lack
them. On those systems, a helper process holds the locks until `release` is called or the
application dies.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from mqlite.runtime import forks

# The helper's arguments are pairs of a path and a byte offset. It locks those bytes, writes "!" to
# report success, and exits when its standard input delivers a byte or is closed.
#
# The helper forks so that it is not a child of the application, which may wait for all its
# children. It ignores the signals that a service manager sends to every process, because the
# application still needs the locks while it shuts down.
_HELPER_PROGRAM: Final = """
import _signal, fcntl, os, sys
if os.fork():
    os._exit(0)
for number in _signal.SIGHUP, _signal.SIGINT, _signal.SIGTERM:
    _signal.signal(number, _signal.SIG_IGN)
files = [os.open(path, os.O_RDONLY) for path in sys.argv[1::2]]
for file, byte in zip(files, sys.argv[2::2]):
    fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB, 1, int(byte))
os.write(1, b"!")
os.read(0, 1)
for file in files:
    os.close(file)
"""

_running_keepers: Final[set[LockKeeper]] = set()


class LockKeeper:
    """Holds a read lock on one byte of each file."""

    def __init__(self, byte_offset_by_path: Mapping[Path, int]) -> None:
        """Raises OSError if the helper cannot start or lock."""
        import subprocess

        # In an embedded or frozen interpreter, the executable is the application itself.
        if not os.path.basename(sys.executable or "").lower().startswith(("python", "pypy")):
            raise OSError(f"{sys.executable!r} is not a Python interpreter")
        arguments = [str(part) for pair in byte_offset_by_path.items() for part in pair]
        helper = subprocess.Popen(
            [sys.executable, "-I", "-S", "-c", _HELPER_PROGRAM, *arguments],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        assert helper.stdin is not None and helper.stdout is not None
        self._input, self._output = helper.stdin, helper.stdout
        _running_keepers.add(self)
        helper.wait()  # the first process exits as soon as it has forked
        if not self._output.read(1):
            self._close_pipes()
            raise OSError("the helper process could not lock the database")

    def release(self) -> None:
        """Stops the helper, and waits until its locks are released."""
        if self in _running_keepers:
            with suppress(OSError):
                # Closing the pipe would not stop the helper if a forked child still has it open.
                self._input.write(b"!")
                self._output.read(1)  # returns when the helper has exited
            self._close_pipes()

    def _close_pipes(self) -> None:
        _running_keepers.discard(self)
        self._input.close()
        self._output.close()


def _close_pipes_in_forked_child() -> None:
    for keeper in list(_running_keepers):
        keeper._close_pipes()


forks.on_fork(_close_pipes_in_forked_child)
