"""Commands that list workers, drain them and check their health."""

from __future__ import annotations

import socket

from mqlite.cli import streams
from mqlite.cli.command import session_command
from mqlite.cli.connect import CommandSession
from mqlite.cli.output import format_fields, format_value
from mqlite.cli.parsing.parameter_types import POSITIVE_INTEGER
from mqlite.cli.parsing.parameters import flag, option, positional
from mqlite.cli.streams import CommandError
from mqlite.cli.times import format_time
from mqlite.queue import MQ
from mqlite.receiver.process_marks import has_process_ended
from mqlite.types.activity import MAX_LISTED_WORKERS, RunningJob, WorkerInfo

_PROCESS_ENDED = "its process has ended"
_MIB = 1024 * 1024
_MAX_SHOWN_QUEUES = 10


@session_command("workers list", help="List workers, each with the jobs that it runs.")
def list_workers(session: CommandSession) -> None:
    with session.connect_existing() as mq:
        workers = _list_workers_checking_processes(mq)
    if session.out.is_json or not workers:
        session.out.print_rows(workers, str, empty_text="(no workers)")
        return
    for worker in workers:
        session.out.print_line(_worker_line(worker))
        for job in worker.running:
            session.out.print_line(f"  {_job_line(job)}")


def _list_workers_checking_processes(mq: MQ) -> list[WorkerInfo]:
    """Lists the workers. A worker is marked as dead if it ran on this machine and its process has
    ended."""
    workers = mq.list_workers()
    if len(workers) >= MAX_LISTED_WORKERS:
        streams.print_note(
            f"there may be more: these are the {MAX_LISTED_WORKERS:,} workers seen last"
        )
    # `list_workers` reports a killed worker as dead only after it has missed heartbeats. On the
    # worker's own machine, this command can tell sooner by checking the process.
    for worker in workers:
        if worker.process_mark and has_process_ended(worker.pid, worker.process_mark):
            worker.state, worker.problem = "dead", _PROCESS_ENDED
    return workers


def _may_be_running(worker: WorkerInfo) -> bool:
    """Whether the worker's process may still exist.

    The state "dead" has three causes: missed heartbeats (`problem` is empty), an ended process, or
    a problem that the worker has reported itself. In the last case, it may still be running.
    """
    return worker.state != "dead" or worker.problem not in ("", _PROCESS_ENDED)


def _worker_line(worker: WorkerInfo) -> str:
    queues = worker.queues[:_MAX_SHOWN_QUEUES]
    if omitted_count := len(worker.queues) - len(queues):
        queues.append(f"+{omitted_count}")
    fields = {
        "host": worker.host,
        "pid": str(worker.pid),
        "version": worker.version,
        "queues": ",".join(queues),
        "busy": f"{worker.busy}/{worker.capacity}",
        "memory": f"{worker.memory_bytes / _MIB:.0f}MiB" if worker.memory_bytes else "",
        "heartbeat": format_time(worker.last_heartbeat_ms),
        "problem": worker.problem,
    }
    return f"{worker.state:<8} {format_value(worker.id)}{format_fields(fields)}"


def _job_line(job: RunningJob) -> str:
    fields = {
        "job": job.job_id,
        "task": job.task,
        "queue": job.queue,
        "pid": str(job.pid or ""),
        "started": format_time(job.started_at_ms),
    }
    return f"seq={job.seq_number}{format_fields(fields)}"


@session_command(
    "workers drain",
    help="Tell workers to finish their running jobs and exit. Give their ids, --host or --all.",
)
@positional("ids", "<id>...", nargs=-1, required=False)
@option("--host", default="", help="all workers on this host")
@flag("--all", "everyone", help="all workers")
def drain(session: CommandSession, ids: tuple[str, ...], host: str, everyone: bool | None) -> None:
    if sum(map(bool, (ids, host, everyone))) != 1:
        raise CommandError("give either the ids of workers, --host or --all")
    with session.connect_existing() as mq:
        workers = _list_workers_checking_processes(mq)
        if unknown := set(ids).difference(worker.id for worker in workers):
            raise CommandError(f"worker {min(unknown)!r} does not exist")
        worker_ids = [*dict.fromkeys(ids)] or [
            worker.id
            for worker in workers
            # With `--all`, `host` is empty and matches every worker.
            if _may_be_running(worker) and host in ("", worker.host)
        ]
        if host and not worker_ids:
            raise CommandError(f"no worker runs on host {host!r}")
        for id_ in worker_ids:
            mq.drain_worker(id_)
    session.out.print_confirmation(action="workers-drain", workers=len(worker_ids))


@session_command(
    "health",
    help="Exit with 0 if a worker on this host is alive and can run jobs, else"
    " with 1. For the health check of a worker's container.",
)
@option("--host", default="", help="check this host instead")
@option("--pid", type=POSITIVE_INTEGER, help="only the worker with this process id")
@option("--queue", default="", help="only a worker of this queue")
def health(session: CommandSession, host: str, pid: int | None, queue: str) -> None:
    host = host or socket.gethostname()
    with session.connect_existing() as mq:
        workers = [
            worker
            for worker in _list_workers_checking_processes(mq)
            # An omitted `--pid` (None) or `--queue` (empty) matches every worker.
            if worker.host == host and pid in (None, worker.pid) and queue in ("", *worker.queues)
        ]
    if not workers:
        raise CommandError(f"no such worker is registered on host {host!r}")
    if not (alive := sum(worker.state != "dead" for worker in workers)):
        latest = max(workers, key=lambda worker: worker.last_heartbeat_ms)
        if latest.problem:
            raise CommandError(
                f"worker {format_value(latest.id)} cannot run jobs: {format_value(latest.problem)}"
            )
        last = format_time(latest.last_heartbeat_ms)
        raise CommandError(f"the last heartbeat of a worker on host {host!r} was at {last}")
    session.out.print_confirmation(action="health", host=host, workers=alive)
