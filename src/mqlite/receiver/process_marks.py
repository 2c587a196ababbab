"""Lets a process detect that a worker's process on the same machine has ended.

The host name and process id are not enough for this: containers may share a host name, and process
ids are reused. So each worker also has a *mark*, a string with two parts:

- The *scope* identifies the machine or container in which the process id is valid.
- The start time distinguishes the worker from a later process with the same id. It is available
  only on Linux.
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
    """Returns this process's scope, as a hash. Two processes with the same scope see the same
    process ids and the same start times."""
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
    """On Linux, returns when the process started, in clock ticks since boot. Returns "" on other
    systems.

    The start time from psutil is not used, because it can change when the system clock is set.
    """
    if sys.platform == "linux":
        # `starttime` is the 20th field after the command name, which is in parentheses.
        return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[19].decode()
    else:
        return ""
