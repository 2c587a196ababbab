"""Identifies a worker's process, so that another process on its machine can see that it has ended.

Host name and process id do not suffice: containers may share the first, and the second is reused.
"""

from __future__ import annotations

import os
import socket
import sys
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path


def own_mark() -> str:
    """Empty where the system does not give the facts."""
    import psutil  # here, so that importing a handler's module does not wait for it

    with suppress(psutil.Error, OSError):
        return f"{_scope()}:{_started(os.getpid())}"
    return ""


def has_ended(pid: int, mark: str) -> bool:
    """True only if that is certain."""
    import psutil

    scope, _, started = mark.partition(":")
    with suppress(psutil.Error, OSError, ValueError, OverflowError):
        if scope != _scope():
            return False
        if not psutil.pid_exists(pid):
            return True
        if psutil.Process(pid).status() == psutil.STATUS_ZOMBIE:
            return True
        return _started(pid) != started
    return False


def _scope() -> str:
    """Names the set of processes that share ids and a time scale with this one."""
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


def _started(pid: int) -> str:
    """Empty except on Linux. The start time that psutil gives can move when the clock is set."""
    if sys.platform == "linux":
        return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[19].decode()
    else:
        return ""
