"""`<database>.owner`: tells those who cannot join that the file is open.

Earlier versions read it, and give up at once instead of waiting for a process to serve them. And
processes under another kernel, whose locks and shared memory are not ours, find the file in use.
"""

from __future__ import annotations

import os
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from mqlite.errors import DatabaseLocked
from mqlite.runtime.interrupts import pass_over
from mqlite.stores.sqlite.companion_files import Companion, companion_of

SUFFIX: Final = ".owner"

_NEWER: Final = ", with a newer version of mqlite"
"""Earlier versions print the program, and so tell why they cannot have the file."""
_CHALLENGE: Final = b"\n"
_CHALLENGE_S: Final = 3.0
_POLL_S: Final = 0.05


class Announcement(msgspec.Struct, frozen=True):
    """A process that has the file open. Earlier versions need all of these fields."""

    pid: int
    program: str
    since_ms: int
    secret: str
    alone: bool = False
    kernel: str = ""

    def __str__(self) -> str:
        since = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(self.since_ms / 1000))
        return f"process {self.pid} ({self.program.removesuffix(_NEWER)}), since {since}"


def read(database: Path) -> Announcement | None:
    """The announcement; a process that was killed leaves its own behind."""
    try:
        return msgspec.json.decode(companion_of(database, SUFFIX).read_bytes(), type=Announcement)
    except msgspec.DecodeError:
        return None
    except OSError as error:
        pass_over(error)
        return None


def write(database: Path, *, share: bool) -> None:
    """Announce this process, if the disk has room."""
    now = time.time_ns() // 1_000_000
    program = _program() + _NEWER * share
    text = msgspec.json.encode(
        Announcement(os.getpid(), program, now, os.urandom(8).hex(), True, _kernel())
    )
    with suppress(OSError), Companion(database, SUFFIX) as file:
        file.write(text)
        os.ftruncate(file.descriptor, len(text))


def renew(database: Path, *, share: bool) -> None:
    """Answer a challenge, and replace an announcement that was deleted."""
    path = companion_of(database, SUFFIX)
    with suppress(FileNotFoundError, PermissionError):
        # Earlier versions challenge by setting the time to 0.
        if path.read_bytes().endswith(b"}") and path.stat().st_mtime_ns:
            return
    write(database, share=share)


def refuse_other_kernel(database: Path, *, in_use: bool) -> None:
    """Raises DatabaseLocked where the file is open on another machine, or in a virtual one.

    A power failure leaves the same announcement behind. So unless locks show the file to be `in_use`,
    this changes the announcement, and waits for a running process to replace it."""
    found = latest = read(database)
    if found is None or not _kernel() or found.kernel in ("", _kernel()):
        return
    if not in_use:
        with suppress(OSError), Companion(database, SUFFIX, create=False) as file:
            file.write(_CHALLENGE, file.size)
        until = time.monotonic() + _CHALLENGE_S
        while latest in (found, None) and time.monotonic() < until:
            time.sleep(_POLL_S)
            latest = read(database)
        if latest is None or latest == found or latest.kernel == _kernel():
            return
    raise DatabaseLocked(
        f"{database} is open on another machine or virtual machine, in {latest}: only processes of "
        "one kernel can share a file; run `mqlite serve` there, and connect to it"
    )


def _kernel() -> str:
    """What tells this kernel from others; empty where that is hidden from this process."""
    if sys.platform != "linux":
        return sys.platform  # the name of the host will not do: a laptop's changes with its network
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return ""


def _program() -> str:
    path = Path(sys.argv[0] if sys.argv else "")
    name = (path.parent.name if path.name == "__main__.py" else path.name) or "python"
    # The arguments of other programs may be secret.
    words = [name, *sys.argv[1:2]] if name == "mqlite" else [name]
    return " ".join(words).encode(errors="replace").decode()
