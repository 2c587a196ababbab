"""A temporary PostgreSQL server for tests and benchmarks. It ends with the process that made it."""

from __future__ import annotations

import os
import shutil
import stat
import subprocess
import tempfile
from pathlib import Path
from typing import Any, Literal

from support import scratch
from support.external import CACHE, libraries

_UNPACKED = CACHE / "postgresql"
_DEBIAN = "usr/lib/postgresql/*/bin/initdb"


def programs() -> Path | None:
    """The folder of the server's programs: from PATH (conda-forge, Homebrew), else the newest
    that Debian has installed, else the one from tools/get_programs.sh."""
    if initdb := shutil.which("initdb"):
        return Path(initdb).resolve().parent
    for root in (Path("/"), _UNPACKED):
        if found := [initdb.parent for initdb in root.glob(_DEBIAN)]:
            return max(found, key=lambda folder: float(folder.parent.name))
    return None


class Cluster:
    """A running server with the given settings, which is a standby if it has a `primary`. It listens
    only on a socket in its data folder."""

    def __init__(self, primary: Cluster | None = None, **settings: object) -> None:
        found = programs()
        if found is None:
            raise FileNotFoundError("PostgreSQL is not here; get it with: sh tools/get_programs.sh")
        self.programs = found
        self.folder = Path(tempfile.mkdtemp(prefix="pg", dir=scratch.folder()))
        self.log = self.folder / "server.log"
        self.url = f"postgresql:///postgres?host={self.folder}&user=postgres"
        self._process: dict[str, Any] = {"env": libraries(), "cwd": self.folder}
        if hasattr(os, "geteuid") and os.geteuid() == 0:
            self._drop_root()
        if primary is None:
            self._run("initdb", "--no-sync", "--auth=trust", "-Upostgres", "-EUTF8", "--locale=C")
        else:
            self._run("pg_basebackup", "--no-sync", "-R", "--checkpoint=fast", "-d", primary.url)
            (self.folder / ".s.PGSQL.5432.lock").unlink()  # It belongs to the primary's socket.
        listen = {"listen_addresses": "", "port": 5432, "unix_socket_directories": self.folder}
        with (self.folder / "postgresql.conf").open("a") as file:
            file.writelines(f"{name} = '{value}'\n" for name, value in (listen | settings).items())
        self.start()

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, *_: object) -> None:
        self._run("pg_ctl", "stop", "-w", "-m", "immediate")
        shutil.rmtree(self.folder)

    @property
    def pid(self) -> int:
        """Of the server's main process."""
        return int((self.folder / "postmaster.pid").read_text().split()[0])

    def restart(self, mode: Literal["fast", "immediate"]) -> None:
        self._run("pg_ctl", "restart", "-w", "-m", mode, "-l", self.log)

    def start(self) -> None:
        self._run("pg_ctl", "start", "-w", "-l", self.log)

    def stop(self) -> None:
        self._run("pg_ctl", "stop", "-w", "-m", "fast")

    def promote(self) -> None:
        self._run("pg_ctl", "promote", "-w")

    def _drop_root(self) -> None:
        """PostgreSQL refuses to run as root, so `nobody` must reach its data and its programs."""
        import pwd

        nobody = pwd.getpwnam("nobody")
        self._process |= {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}
        scratch.folder().chmod(0o711)
        os.chown(self.folder, nobody.pw_uid, nobody.pw_gid)
        private = any(not each.stat().st_mode & stat.S_IXOTH for each in self.programs.parents)
        if private and self.programs.is_relative_to(_UNPACKED):
            copy = scratch.folder() / "programs" / _UNPACKED.name
            if not copy.exists():
                shutil.copytree(_UNPACKED, copy, symlinks=True)
            self.programs = copy / self.programs.relative_to(_UNPACKED)
            self._process["env"] = libraries(copy.parent)

    def _run(self, program: str, *arguments: str | Path) -> None:
        command = [self.programs / program, "-D", self.folder, *arguments]
        done = subprocess.run(command, capture_output=True, text=True, **self._process)
        if done.returncode:
            log = self.log.read_text(errors="replace")[-2000:] if self.log.exists() else ""
            raise RuntimeError(f"{program} failed: {done.stderr}{log}")
