"""`<database>.owner`: a file that tells processes that cannot share the database that it is open.

Earlier versions of mqlite send their requests to the process that has the database open. This
version does not serve them, and the file makes them fail immediately instead of waiting for that.
Processes on another kernel, which share neither our locks nor our memory, also check the file.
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
from mqlite.runtime.interrupts import reraise_if_interrupt
from mqlite.stores.sqlite.companion_files import CompanionFile, companion_path

OWNER_FILE_SUFFIX: Final = ".owner"

_NEWER: Final = ", with a newer version of mqlite"
"""Appended to the program's name, which earlier versions print when they cannot open the file."""
_CHALLENGE: Final = b"\n"
_CHALLENGE_S: Final = 3.0
"""How long a running process gets to answer a challenge: see `check_not_open_on_other_machine`."""
_POLL_S: Final = 0.05


class Announcement(msgspec.Struct, frozen=True):
    """A process that has the database open. `kernel` identifies the system that it runs on.

    Two fields exist for earlier versions. They require `secret`, which this version does not read.
    This version always writes `alone` as true, which tells them that the process serves no
    requests.
    """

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
    """Returns the announcement, if any. It may be stale, because a killed process leaves it
    behind."""
    try:
        return msgspec.json.decode(
            companion_path(database, OWNER_FILE_SUFFIX).read_bytes(), type=Announcement
        )
    except msgspec.DecodeError:
        return None
    except OSError as error:
        reraise_if_interrupt(error)
        return None


def write(database: Path, *, share: bool) -> None:
    """Announces this process. Errors, such as a full disk, are ignored."""
    now = time.time_ns() // 1_000_000
    program = _program() + _NEWER * share  # the suffix is added only if `share` is true
    text = msgspec.json.encode(
        Announcement(os.getpid(), program, now, os.urandom(8).hex(), True, _kernel())
    )
    with suppress(OSError), CompanionFile(database, OWNER_FILE_SUFFIX) as file:
        file.write(text)
        os.ftruncate(file.descriptor, len(text))


def rewrite_if_missing_or_challenged(database: Path, *, share: bool) -> None:
    """Rewrites the announcement if it was deleted or challenged (see `check_not_open_on_other_machine`)."""
    path = companion_path(database, OWNER_FILE_SUFFIX)
    with suppress(FileNotFoundError, PermissionError):
        # An unchallenged announcement ends with the JSON's closing brace, since a challenge appends
        # a newline. Earlier versions challenge by setting the modification time to 0 instead.
        if path.read_bytes().endswith(b"}") and path.stat().st_mtime_ns:
            return
    write(database, share=share)


def check_not_open_on_other_machine(database: Path, *, is_locked: bool) -> None:
    """Raises DatabaseLocked if the file is open on another machine or virtual machine.

    A power failure leaves the same kind of announcement behind. So unless locks show that the file
    is `is_locked`, this *challenges* the announcement: it appends a newline, and waits to see whether
    a running process rewrites it.
    """
    original = latest = read(database)
    if original is None or not _kernel() or original.kernel in ("", _kernel()):
        return
    if not is_locked:
        with suppress(OSError), CompanionFile(database, OWNER_FILE_SUFFIX, create=False) as file:
            file.write(_CHALLENGE, file.size)
        until = time.monotonic() + _CHALLENGE_S
        while latest in (original, None) and time.monotonic() < until:
            time.sleep(_POLL_S)
            latest = read(database)
        if latest is None or latest == original or latest.kernel == _kernel():
            return
    raise DatabaseLocked(
        f"{database} is open on another machine or virtual machine, in {latest}: only processes of "
        "one kernel can share a file; run `mqlite serve` there, and connect to it"
    )


def _kernel() -> str:
    """Returns an identifier of the running kernel, or "" if this process cannot read it."""
    if sys.platform != "linux":
        return sys.platform  # not the host name, which on a laptop changes with the network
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
