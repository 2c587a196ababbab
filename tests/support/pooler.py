"""Connection poolers in front of a test server: PgBouncer and Pgpool-II."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import psycopg

from support import postgres, scratch
from support.external import free_port, libraries, program
from support.patience import eventually

_SETTINGS = """
[databases]
* = host={server}
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {port}
unix_socket_dir =
auth_type = trust
auth_file = {folder}/users
pool_mode = transaction
server_round_robin = 1
max_client_conn = 200
default_pool_size = {size}
min_pool_size = {minimum}
"""


@contextmanager
def pooler(size: int = 20, **changes: object) -> Iterator[str]:
    """The URL of the test server through PgBouncer, which gives each transaction another session."""
    server = postgres.folder()
    port = free_port()
    with TemporaryDirectory() as name:
        folder = Path(name)
        folder.chmod(0o755)
        (folder / "users").write_text('"postgres" ""\n')
        settings = folder / "settings.ini"
        settings.write_text(
            _SETTINGS.format(
                server=server, port=port, folder=folder, size=size, minimum=min(size, 4)
            )
            + "".join(f"{name} = {value}\n" for name, value in changes.items())
        )
        # It does not run as root, and the server's socket belongs to the server's user.
        user = ["-u", server.owner()] if os.geteuid() == 0 else []
        with _running([program("pgbouncer"), "-q", *user, str(settings)], port) as url:
            yield url


@contextmanager
def only_session_taken(url: str) -> Iterator[None]:
    """Keeps a pooler of size 1 full until the block ends."""
    with psycopg.connect(url) as connection:
        connection.execute("SELECT 1")
        yield


@contextmanager
def pgpool(primary: Path, standby: Path, **changes: object) -> Iterator[str]:
    """The URL of Pgpool-II in front of the servers in two folders. It has its default behaviour,
    except that it always chooses the standby for the reads that it balances."""
    port = free_port()
    with TemporaryDirectory() as folder:
        settings: dict[str, object] = {
            "backend_clustering_mode": "streaming_replication",
            "listen_addresses": "127.0.0.1",
            "port": port,
            "pcp_listen_addresses": "",
            "pid_file_name": f"{folder}/pid",
            "pool_passwd": "",
            "sr_check_user": "postgres",
            "log_min_messages": "panic",
        }
        for name in ("socket_dir", "unix_socket_directories", "pcp_socket_dir", "logdir"):
            settings[name] = folder  # Version 4.4 has renamed the first to the second.
        for number, server in enumerate([primary, standby]):
            settings[f"backend_hostname{number}"] = server
            settings[f"backend_port{number}"] = 5432
            settings[f"backend_weight{number}"] = number
        lines = [f"{name} = '{value}'\n" for name, value in (settings | changes).items()]
        Path(folder, "settings").write_text("".join(lines))
        Path(folder, "users").touch()
        command = [program("pgpool"), "-n", "-f", f"{folder}/settings", "-F", f"{folder}/users"]
        # After SIGTERM, Pgpool-II would wait for its clients.
        with _running(command, port, signal.SIGINT) as url:
            yield url


@contextmanager
def _running(command: list[str], port: int, stop: int = signal.SIGTERM) -> Iterator[str]:
    process = subprocess.Popen(command, env=libraries(), start_new_session=True)
    scratch.kill_at_exit(process)
    url = f"postgresql://postgres@127.0.0.1:{port}/postgres?"
    try:
        eventually(lambda: _answers(url))
        yield url
    finally:
        process.send_signal(stop)
        process.wait()


def _answers(url: str) -> bool:
    try:
        psycopg.connect(url).close()
    except psycopg.OperationalError:
        return False
    return True
