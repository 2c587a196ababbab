"""How the owner of a file lets others find it, at the place that `address` describes."""

from __future__ import annotations

import os
import secrets
import socket
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from mqlite.embedded.sharing.address import HALF, LOOPBACK, Owner, owner_file, owner_of, socket_of
from mqlite.embedded.sharing.forking import not_inherited
from mqlite.errors import DatabaseLocked

LOOK_S: Final = 1.0
"""So often an owner looks whether its files are as it has left them."""
_CHALLENGE_S: Final = 3 * LOOK_S
_POLL_S: Final = 0.05
_BACKLOG: Final = 1024


class Announcement:
    """The files beside a database which say that this process owns it."""

    def __init__(self, database: Path) -> None:
        self._database = database
        self._since_ms = time.time_ns() // 1_000_000
        self._made: dict[Path, tuple[int, int] | None] = {}

    def listen(self) -> tuple[socket.socket, Owner]:
        """Be found by peers from here on, under a new secret. Raises OSError."""
        self._made.clear()
        listener, port = self._bind()
        try:
            listener.setblocking(False)
            listener.listen(_BACKLOG)
            return not_inherited(listener), self._write(port=port)
        except BaseException:
            listener.close()
            raise

    def keep_away(self) -> None:
        """Let others know that they need not wait for an answer."""
        with suppress(OSError):  # then they find out
            socket_of(self._database).unlink(missing_ok=True)
            self._write(alone=True)

    @property
    def stands(self) -> bool:
        """Whether nobody has deleted, replaced or touched the files."""
        return all(made and _version(path) == made for path, made in self._made.items())

    def withdraw(self) -> None:
        """Delete the files, except those that have become another owner's."""
        for path, made in self._made.items():
            if _version(path) == made:
                with suppress(OSError):
                    path.unlink()

    def _bind(self) -> tuple[socket.socket, int]:
        if hasattr(socket, "AF_UNIX"):
            listener, path = socket.socket(socket.AF_UNIX), socket_of(self._database)
            try:
                path.unlink(missing_ok=True)
                listener.bind(str(path))
                path.chmod(0o600)
                self._give_to_user(path)
                self._made[path] = _version(path)
                return listener, 0
            except OSError:  # its path is too long, or the file system has no sockets
                listener.close()
        listener = socket.create_server((LOOPBACK, 0))
        return listener, listener.getsockname()[1]

    def _write(self, port: int = 0, alone: bool = False) -> Owner:
        owner = Owner(
            pid=os.getpid(),
            program=_program(),
            since_ms=self._since_ms,
            secret=secrets.token_hex(HALF),
            port=port,
            alone=alone,
            kernel=_kernel(),
            database=os.fsencode(self._database),
        )
        path = owner_file(self._database)
        draft = path.with_name(path.name + "~")
        draft.unlink(missing_ok=True)
        try:
            with open(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
                file.write(msgspec.json.encode(owner))
            self._give_to_user(draft)
            self._made[path] = _version(draft)
            draft.replace(path)
        except OSError:
            draft.unlink(missing_ok=True)
            path.unlink(missing_ok=True)  # on a full disk that is the room for the next try
            raise
        return owner

    def _give_to_user(self, path: Path) -> None:
        """As SQLite does with its log: a command under sudo must not lock the file's user out."""
        if sys.platform != "win32" and os.geteuid() == 0:
            with suppress(OSError):
                database = self._database.stat()
                os.lchown(path, database.st_uid, database.st_gid)


def refuse_other_kernel(database: Path) -> None:
    """Raises DatabaseLocked where the file's owner lives under another kernel, whose locks and shared
    memory may not be ours: on another machine, or in a virtual one.

    A power failure leaves the same announcement behind. So it is touched, upon which an owner that lives
    makes a new one."""
    found = owner = owner_of(database)
    if found is None or not _kernel() or found.kernel in ("", _kernel()):
        return
    with suppress(OSError):
        os.utime(owner_file(database), (0, 0))  # by a coarse clock, "now" may be the time it has
    until = time.monotonic() + _CHALLENGE_S
    while owner == found and time.monotonic() < until:
        time.sleep(_POLL_S)
        owner = owner_of(database)
    if owner is not None and owner != found and owner.kernel != _kernel():
        raise DatabaseLocked(
            f"{database} is open on another machine or virtual machine, in {owner}: only processes of "
            "one kernel can share a file; run `mqlite serve` there, and connect to it"
        )


def _kernel() -> str:
    """What tells this one from others; empty where that is hidden from this process."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:  # the name of the host will not do: a laptop's changes with its network
        return "" if sys.platform == "linux" else sys.platform


def _version(path: Path) -> tuple[int, int] | None:
    try:
        found = path.stat()
    except OSError:
        return None
    return found.st_ino, found.st_mtime_ns


def _program() -> str:
    path = Path(sys.argv[0] if sys.argv else "")
    name = (path.parent.name if path.name == "__main__.py" else path.name) or "python"
    # The arguments of other programs may be secret.
    return " ".join([name, *sys.argv[1:2]]) if name == "mqlite" else name
