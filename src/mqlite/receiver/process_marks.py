"""Identifies a worker's process by a mark, so that another process on the same machine can detect
that it has ended.

The host name and process id are not enough: containers may share a host name, and process ids are
reused.
"""

from __future__ import annotations

import os
import socket
import sys
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path


def current_process_mark() -> str:
    """Returns this process's mark, "scope:start time", or "" if the system does not provide the
    information."""
    import psutil  # imported late, to keep the import of a handler's module fast

    with suppress(psutil.Error, OSError):
        return f"{_scope()}:{_start_time(os.getpid())}"
    return ""


def has_process_ended(pid: int, mark: str) -> bool:
    """Returns True only if the process with this id and mark has certainly ended."""
    import psutil

    scope, _, start_time = mark.partition(":")
    with suppress(psutil.Error, OSError, ValueError, OverflowError):
        if scope != _scope():
            return False
        if not psutil.pid_exists(pid):
            return True
        if psutil.Process(pid).status() == psutil.STATUS_ZOMBIE:
            return True
        return _start_time(pid) != start_time
    return False


def _scope() -> str:
    """Returns a hash that is equal for processes that share process ids and a clock with this
    one."""
    facts = [socket.gethostname(), sys.platform]
    if sys.platform == "linux":
        if os.readlink("/proc/self") != str(os.getpid()):
            raise OSError("/proc shows the processes of another namespace")
        facts += (
            Path("/proc/sys/kernel/random/boot_id").read_text(),
            os.readlink("/proc/self/ns/pid"),
        )
        with suppress(FileNotFoundError):
            facts.append(os.readlink("/proc/self/ns/time"))
    return blake2b(ascii(facts).encode(), digest_size=8).hexdigest()


def _start_time(pid: int) -> str:
    """Returns the process's start time in ticks since boot on Linux, and "" elsewhere.

    The start time from psutil is not used, because it can change when the system clock is set.
    """
    if sys.platform == "linux":
        # `starttime` is the 20th field after the command name, which is in parentheses.
        return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[19].decode()
    else:
        return ""
