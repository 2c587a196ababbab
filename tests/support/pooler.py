"""PgBouncer before the test server: each transaction gets another of the server's sessions."""

from __future__ import annotations

import os
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import psycopg

from support import postgres, scratch
from support.external import libraries, program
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
def pooler(size: int = 20) -> Iterator[str]:
    """The URL of the test server through a pooler in transaction mode."""
    server = postgres.folder()
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with TemporaryDirectory() as name:
        folder = Path(name)
        folder.chmod(0o755)
        (folder / "users").write_text('"postgres" ""\n')
        settings = folder / "settings.ini"
        settings.write_text(
            _SETTINGS.format(
                server=server, port=port, folder=folder, size=size, minimum=min(size, 4)
            )
        )
        # It does not run as root, and the server's socket belongs to the server's user.
        user = ["-u", server.owner()] if os.geteuid() == 0 else []
        process = subprocess.Popen(
            [program("pgbouncer"), "-q", *user, str(settings)], env=libraries()
        )
        scratch.kill_at_exit(process)
        url = f"postgresql://postgres@127.0.0.1:{port}/postgres?"
        try:
            eventually(lambda: _answers(url))
            yield url
        finally:
            process.terminate()
            process.wait()


def _answers(url: str) -> bool:
    try:
        psycopg.connect(url).close()
    except psycopg.OperationalError:
        return False
    return True
