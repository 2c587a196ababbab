"""The sides of the comparison: how each server starts on an empty store, and its durability."""

from __future__ import annotations

import os
import re
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

from bench import usage
from bench.broker_process import broker
from bench.peers import delay
from support import scratch
from support.cluster import Cluster
from support.external import free_port

_FILE = f"SQLite {sqlite3.sqlite_version}, and mqlite's synchronous="


class Server(NamedTuple):
    client: str
    """A module in `clients`."""
    url: str
    settings: str


class Side(NamedTuple):
    start: Callable[[ExitStack, bool], Server]
    """The second argument asks the server to flush each write before it confirms it."""
    libraries: tuple[str, ...]


def on_file(stack: ExitStack, flushes: bool = False) -> Server:
    os.environ["BENCH_FILE_LEVEL"] = level = "NORMAL" if flushes else "OFF"
    return Server("ours", str(_folder(stack) / "mq.db"), f"{_FILE}{level}; no server")


def on_broker(stack: ExitStack, flushes: bool = False) -> Server:
    level = "NORMAL" if flushes else "OFF"
    url, _ = stack.enter_context(broker(MQLITE_SYNC=level))
    return Server("ours", url, _FILE + level)


def on_postgres(stack: ExitStack, flushes: bool = False) -> Server:
    """`synchronous_commit=off` would confirm a send before the operating system has it."""
    port, fsync = free_port(), "on" if flushes else "off"
    cluster = stack.enter_context(Cluster(listen_addresses="127.0.0.1", port=port, fsync=fsync))
    version = (cluster.folder / "PG_VERSION").read_text().strip()
    settings = f"PostgreSQL {version} with fsync={fsync}"
    return Server("ours", f"postgresql://postgres@127.0.0.1:{port}/postgres", settings)


def pgmq(stack: ExitStack, flushes: bool = False) -> Server:
    import psycopg
    from pgmq import install

    _, url, settings = on_postgres(stack, flushes)
    with psycopg.connect(url) as connection:
        install.install_pgmq_from_sql(conn=connection)
    return Server("pgmq", url, f"{install.get_embedded_sql_version()}, logged tables; {settings}")


def jetstream(stack: ExitStack, flushes: bool = False) -> Server:
    folder, port = _folder(stack), free_port()
    command = ["nats-server", "-js", "-sd", str(folder), "-a", "127.0.0.1", "-p", str(port)]
    interval = "always" if flushes else "2m"
    (folder / "nats.conf").write_text(f'jetstream {{ sync_interval: "{interval}" }}\n')
    command += ["-c", str(folder / "nats.conf")]
    version = _serve(stack, folder, command, {}, r"(?s)Version: +(\S+).*Server is ready")
    settings = (
        f"file storage with sync_interval={interval}; acknowledged messages stay in the stream"
    )
    return Server("jetstream", f"nats://127.0.0.1:{port}", f"{version}, {settings}")


def rabbitmq(stack: ExitStack, flushes: bool = False) -> Server:
    """A classic queue cannot flush each write, so `flushes` changes nothing."""
    folder, port = _folder(stack), free_port()
    (folder / "rabbitmq.conf").write_text(f"listeners.tcp.1 = 127.0.0.1:{port}\n")
    variables = {
        "HOME": str(folder),
        "ERL_EPMD_ADDRESS": "127.0.0.1",
        "ERL_EPMD_PORT": str(free_port()),
        "RABBITMQ_NODENAME": "bench@localhost",
        "RABBITMQ_DIST_PORT": str(free_port()),
        "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "-kernel inet_dist_use_interface {127,0,0,1}",
        "RABBITMQ_CONFIG_FILE": str(folder / "rabbitmq.conf"),
        "RABBITMQ_ENABLED_PLUGINS_FILE": str(folder / "plugins"),
        "RABBITMQ_MNESIA_BASE": str(folder / "data"),
        "RABBITMQ_LOG_BASE": str(folder),
        "RABBITMQ_LOGS": "-",
        "RUNNING_UNDER_SYSTEMD": "true",  # The script then becomes the server, instead of forking.
    }
    # Erlang would otherwise start its port mapper as a daemon, which outlives the benchmark.
    _serve(stack, folder, ["epmd", "-d"], variables, "(epmd running)")
    ready = r"(?s)Starting RabbitMQ (\S+).*Server startup complete"
    version = _serve(stack, folder, ["rabbitmq-server"], variables, ready)
    if int(version.split(".")[0]) < 4:
        raise FileNotFoundError(f"RabbitMQ {version} may flush before it confirms, unlike 4")
    settings = "durable classic queues and persistent messages, which it writes without flushing"
    return Server("rabbitmq", f"amqp://127.0.0.1:{port}", f"{version}, {settings}")


def delayed(server: Server, ms: float, stack: ExitStack) -> Server:
    """The same server behind a relay that delays its responses. A file has no network."""
    if not (ms and (port := urlsplit(server.url).port)):
        return server
    relay = subprocess.Popen(
        [sys.executable, delay.__file__, str(ms), near := str(free_port()), str(port)]
    )
    stack.callback(stack.enter_context(relay).kill)
    time.sleep(0.5)
    return server._replace(url=server.url.replace(f":{port}", f":{near}"))


def _folder(stack: ExitStack) -> Path:
    return Path(stack.enter_context(tempfile.TemporaryDirectory(dir=scratch.folder())))


def _serve(stack: ExitStack, folder: Path, command: list[str], variables: dict, ready: str) -> str:
    """Waits until the program's output matches `ready`, and returns the first group."""
    if not shutil.which(command[0]):
        raise FileNotFoundError(f"{command[0]} is not on PATH")
    log = folder / f"{command[0]}.log"
    with log.open("wb") as file:
        process = subprocess.Popen(
            command, env=os.environ | variables, cwd=folder, stdout=file, stderr=file
        )
    scratch.kill_at_exit(stack.enter_context(process))
    stack.callback(usage.kill, [process.pid])
    deadline = time.monotonic() + 120
    while not (found := re.search(ready, text := log.read_text(errors="replace"))):
        if process.poll() is not None or time.monotonic() > deadline:
            raise RuntimeError(f"{command[0]} did not start; its log ends:\n{text[-1500:]}")
        time.sleep(0.05)
    return found[1]


SIDES = {
    "file": Side(on_file, ("pydantic",)),
    "broker": Side(on_broker, ("pydantic",)),
    "PostgreSQL": Side(on_postgres, ("pydantic", "psycopg")),
    "JetStream": Side(jetstream, ("nats", "faststream")),
    "RabbitMQ": Side(rabbitmq, ("aio_pika", "faststream")),
    "pgmq": Side(pgmq, ("pgmq", "asyncpg")),
}
