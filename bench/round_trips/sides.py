"""The systems that the benchmark measures, and their servers."""

from __future__ import annotations

import importlib
import os
import tempfile
from contextlib import ExitStack
from pathlib import Path

from bench.broker_process import broker
from bench.round_trips.run import Figure, Run
from support import libsql, postgres
from support.pooler import pooler

MODULE_BY_SIDE = {
    "PostgreSQL": "ours",
    "PgBouncer": "ours",
    "broker": "ours",
    "libSQL": "ours",
    "Celery": "on_celery",
    "pgqueuer": "on_pgqueuer",
    "DBOS": "on_dbos",
    "pgmq": "on_pgmq",
}


def start_server(side: str, folder: Path, stack: ExitStack) -> str:
    if side == "libSQL":
        return stack.enter_context(libsql.sqlite_server(folder / "mq.db")).url
    if side == "PgBouncer":
        return stack.enter_context(pooler())
    if side == "broker":
        return stack.enter_context(broker(MQLITE_DB=postgres.server()))[0]
    return postgres.server()


def measure(side: str, delay_ms: float, trace: bool) -> dict[str, Figure]:
    """Runs in a process of its own, with its own server, which does not flush."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        os.environ |= {"BENCH_MARKS": str(Path(folder, "marks")), "BENCH_SIDE": side}
        run = Run(start_server(side, Path(folder), stack), delay_ms / 1000, stack, trace=trace)
        importlib.import_module(f"bench.round_trips.{MODULE_BY_SIDE[side]}").measure(run)
    return run.figures
