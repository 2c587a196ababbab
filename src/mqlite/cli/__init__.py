"""The entry point of the `mqlite` command: the list of commands, dispatch and exit codes."""

from __future__ import annotations

import gc
import os
import signal
import sys
import threading
from collections.abc import Sequence
from importlib import import_module
from types import FrameType
from typing import Final, NamedTuple

import mqlite
from mqlite.cli import streams

OK: Final = 0
FAILED: Final = 1
MISUSED: Final = 2
TERMINATED: Final = 143
"""The shell's convention for SIGTERM: 128 plus the signal number."""


class Entry(NamedTuple):
    """A command in the usage text. `target` is the command's `module.name` within `mqlite.cli`; the
    module is imported only when the command runs. `target` is empty for `version` and `help`, which
    this module handles itself."""

    name: str
    target: str
    summary: str


GROUPS: Final[dict[str, tuple[Entry, ...]]] = {
    "Messages": (
        Entry("send", "messages.send", "send a message, or many, to a queue or topic"),
        Entry(
            "publish",
            "topics.publish",
            "publish a message to a topic, with an optional idempotency key",
        ),
        Entry("message", "topics.message", "show the delivery status of a published message"),
        Entry("cancel-message", "topics.cancel_message", "cancel a published message everywhere"),
        Entry("receive", "receive.receive", "receive messages and complete what was printed"),
        Entry("peek", "messages.peek", "browse messages without locking them"),
        Entry("schedule", "messages.schedule", "send a message for later delivery"),
        Entry(
            "deliver-now", "messages.deliver_now", "deliver scheduled messages before their time"
        ),
        Entry("cancel", "messages.cancel", "delete a scheduled message; with --force, any"),
        Entry(
            "receive-deferred",
            "receive.receive_deferred",
            "lock deferred messages by sequence number",
        ),
    ),
    "Settling": (
        Entry("complete", "receive.complete", "complete a locked message"),
        Entry("abandon", "receive.abandon", "return a locked message for redelivery"),
        Entry("release", "receive.release", "unlock a message without counting the delivery"),
        Entry("reject", "receive.reject", "dead-letter a locked message"),
        Entry("defer", "receive.defer", "set a locked message aside"),
        Entry("renew", "receive.renew", "extend the lease of a locked message"),
    ),
    "Queues and topics": (
        Entry("create-queue", "queues.create_queue", "create a queue, or change its settings"),
        Entry("delete-queue", "queues.delete_queue", "delete a queue"),
        Entry("pause", "queues.pause", "stop deliveries from a queue; it still accepts messages"),
        Entry("resume", "queues.resume", "resume deliveries from a paused queue"),
        Entry("list", "queues.list_queues", "list queues and subscriptions"),
        Entry("metrics", "queues.metrics", "count the messages of a queue by state"),
        Entry("subscribe", "queues.subscribe", "create a subscription, or replace its filter"),
        Entry("create-subscription", "queues.subscribe", "the same as subscribe"),
        Entry("unsubscribe", "queues.unsubscribe", "delete a subscription and its queue"),
        Entry(
            "list-subscriptions",
            "queues.list_subscriptions",
            "list subscriptions with topic and filter",
        ),
        Entry("topics create", "topics.create", "create a topic that stays until it is deleted"),
        Entry("topics delete", "topics.delete", "delete a topic with all its messages"),
        Entry("topics pause", "topics.pause", "stop deliveries from all its subscriptions"),
        Entry("topics resume", "topics.resume", "resume deliveries from a paused topic"),
        Entry("topics list", "topics.list_topics", "list topics"),
        Entry("test-filter", "queues.test_filter", "try a filter, with or without a message"),
    ),
    "Jobs": (
        Entry("jobs enqueue", "jobs.enqueue", "enqueue a job and print its id"),
        Entry("jobs list", "jobs.list_jobs", "list jobs, and what they wait for"),
        Entry("jobs show", "jobs.show", "show a job, its steps and its workflow"),
        Entry("jobs wait", "jobs.wait", "wait for a job, and print its result"),
        Entry("jobs signal", "jobs.signal", "send a job the signal that it waits for"),
        Entry("jobs retry", "jobs.retry", "retry a failed job and its canceled dependents"),
        Entry("jobs cancel", "jobs.cancel", "cancel a job and its dependents"),
    ),
    "Workers and failures": (
        Entry("console", "activity.console.console", "open the web console for a database"),
        Entry("workers list", "activity.workers.list_workers", "list workers and what they run"),
        Entry("workers drain", "activity.workers.drain", "tell workers to finish and exit"),
        Entry("health", "activity.workers.health", "check that a worker on this host is alive"),
        Entry("attempts", "activity.failures.attempts", "show a job's attempts and tracebacks"),
        Entry("failure-groups", "activity.failures.failure_groups", "group failures by cause"),
        Entry("bulk retry", "activity.failures.retry", "retry all that match a group or filter"),
        Entry("bulk cancel", "activity.failures.cancel", "cancel all that match"),
        Entry("bulk delete", "activity.failures.delete", "delete all that match"),
        Entry("task-stats", "activity.tasks.task_stats", "show counts, rates and times by task"),
    ),
    "Schedules": (
        Entry("schedules list", "schedules.list_schedules", "list schedules, and when they run"),
        Entry("schedules create", "schedules.create", "send a message on a cron schedule"),
        Entry("schedules update", "schedules.update", "replace a schedule's settings"),
        Entry("schedules next", "schedules.next_runs", "show the next times of a cron expression"),
        Entry("schedules delete", "schedules.delete", "delete a schedule and its history"),
        Entry("schedules pause", "schedules.pause", "pause a schedule"),
        Entry("schedules resume", "schedules.resume", "resume a paused schedule"),
        Entry("schedules run", "schedules.run", "run a schedule now"),
        Entry("schedules runs", "schedules.runs", "list a schedule's latest runs"),
    ),
    "Dead letters": (
        Entry("failures", "deadletters.failures", "list the failed deliveries of a message"),
        Entry("redrive", "deadletters.redrive", "make dead letters active again"),
        Entry("purge-dlq", "deadletters.purge_dlq", "delete dead letters"),
    ),
    "Access keys": (
        Entry("key create", "key.create", "create an access key and print its token"),
        Entry("key list", "key.list_keys", "list access keys, without their tokens"),
        Entry("key revoke", "key.revoke", "revoke an access key"),
    ),
    "Operation": (
        Entry("serve", "serve.serve", "run a broker on the database"),
        Entry("worker", "worker.worker", "run the tasks or handlers of a module"),
        Entry("demo", "demo.demo", "fill an empty database with the queues of a small shop"),
        Entry("mcp", "mcp.mcp", "offer a broker's operations as tools to an AI agent"),
        Entry("status", "maintenance.status", "describe the store"),
        Entry("observe", "observe.observe", "summarize queue contents and activity"),
        Entry("vacuum", "maintenance.vacuum", "return the database's free space to the disk"),
        Entry("migrate", "maintenance.migrate", "create or upgrade the database schema"),
        Entry("backup", "maintenance.backup", "write a verified snapshot of the database file"),
        Entry("copy", "maintenance.copy", "copy a stopped queue into another database"),
        Entry("doctor", "maintenance.doctor", "check the integrity of the database"),
        Entry("version", "", "print the version"),
        Entry("help", "", "print this text"),
    ),
}
COMMANDS: Final = {entry.name: entry for group in GROUPS.values() for entry in group}

_VERSION_AND_HELP_WORDS: Final = {
    **dict.fromkeys(("version", "-v", "-version", "--version"), "version"),
    **dict.fromkeys(("help", "-h", "-help", "--help"), "help"),
}
_INTRODUCTION: Final = (
    "Usage: mqlite <command> [flags] [arguments]\n"
    "\n"
    "A durable message and job queue. Commands use the queue of --app module:app, or the\n"
    "database of --db or MQLITE_DB (default file:./mq.db); with --endpoint or MQLITE_ENDPOINT\n"
    "they use a running broker. 'mqlite <command> -h' lists the flags of a command.\n"
)


class Sigterm:
    """A context manager in which SIGTERM raises KeyboardInterrupt in the main thread. `received`
    distinguishes that from Ctrl-C.

    It does nothing if SIGTERM already has a handler or is ignored, or outside the main thread,
    where handlers cannot be installed. On Windows SIGTERM cannot be caught, and ends the process.
    """

    def __init__(self) -> None:
        self._signal_count = 0
        self._owner_pid = os.getpid()
        self._installed = False

    @property
    def received(self) -> bool:
        return self._signal_count > 0

    def __enter__(self) -> Sigterm:
        if threading.current_thread() is threading.main_thread():
            self._installed = signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
        if self._installed:
            signal.signal(signal.SIGTERM, self._interrupt)
        return self

    def __exit__(self, *_: object) -> None:
        if self._installed:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)

    def _interrupt(self, number: int, frame: FrameType | None) -> None:
        if os.getpid() != self._owner_pid:
            # A forked child inherits this handler, but should keep the default behaviour.
            signal.signal(number, signal.SIG_DFL)
            os.kill(os.getpid(), number)
            return
        self._signal_count += 1
        # The `timeout` program sends SIGTERM twice. The second signal is ignored, so that it does
        # not interrupt the cleanup that the first one started. A third signal interrupts again.
        if self._signal_count != 2:
            raise KeyboardInterrupt


def main(argv: Sequence[str] | None = None) -> int:
    """Runs one command and returns its exit code: 0 for success, 1 for a failure, 2 for a usage
    error, or 143 after SIGTERM."""
    streams.prepare()
    for name in [each for each in os.environ if each.startswith("\ufeffMQLITE_")]:
        # An env file that was saved with a byte order mark leaves it in the first variable's name.
        # Set that variable under its intended name too.
        os.environ.setdefault(name[1:], os.environ[name])
    failure: streams.CommandError | None = None
    code = OK
    with Sigterm() as sigterm:
        try:
            code = _dispatch(list(sys.argv[1:] if argv is None else argv))
            streams.flush()
        except KeyboardInterrupt:
            failure = streams.CommandError("terminated" if sigterm.received else "interrupted")
        except streams.CommandError as error:
            failure = error
    # Report the failure outside the block, where SIGTERM no longer raises an exception.
    if isinstance(failure, streams.OutputLost):
        streams.discard_output()
    if failure is not None:
        code = _report_failure(str(failure), failure.detail)
    if argv is None and sys.argv[1:2] != ["worker"]:
        # Without `argv`, this function runs as the program, so the process is about to exit. Skip
        # the garbage collections at exit, which take a tenth of a short command's time. A worker
        # does not skip them, because the application's objects may need finalizing.
        gc.freeze()
    return TERMINATED if sigterm.received else code


def _dispatch(args: list[str]) -> int:
    if not args:
        streams.error("no command given")
        streams.write(usage())
        return MISUSED
    name, *rest = args
    if name in _VERSION_AND_HELP_WORDS:
        return _version_or_help(_VERSION_AND_HELP_WORDS[name], rest)
    if rest and f"{name} {rest[0]}" in COMMANDS:
        name, *rest = f"{name} {rest[0]}", *rest[1:]
    if name not in COMMANDS:
        subcommands = _subcommands(name)
        if not subcommands:
            return _report_unknown_command(name)
        if rest and _VERSION_AND_HELP_WORDS.get(rest[0]) == "help":
            streams.note(_usage_of(name))
            return OK
        words = "|".join(each.removeprefix(f"{name} ") for each in subcommands)
        return _report_failure(f"usage: mqlite {name} {words} [flags]")
    module, _, attribute = COMMANDS[name].target.rpartition(".")
    from mqlite.cli import command

    return command.run(getattr(import_module(f"mqlite.cli.{module}"), attribute), name, rest)


def _version_or_help(name: str, rest: list[str]) -> int:
    if rest:
        is_command = rest[0] in COMMANDS or _subcommands(rest[0])
        suggestion = f"; try 'mqlite {rest[0]} -h'" if name == "help" and is_command else ""
        return _report_failure(f"usage: mqlite {name}; got {rest[0]!r}{suggestion}")
    streams.write(f"mqlite {mqlite.__version__}\n" if name == "version" else usage())
    return OK


def _report_failure(message: str, detail: str = "") -> int:
    streams.error(message, detail)
    return FAILED


def _report_unknown_command(name: str) -> int:
    if name.startswith("-"):
        streams.error(f"the command comes before its flags, got {name!r}")
    elif name == "http":  # BlockQueue's command for starting its server.
        streams.error("unknown command 'http'; use 'mqlite serve --config FILE' to run a broker")
    else:
        streams.error(f"unknown command {name!r}{streams.nearest(name, COMMANDS)}")
    streams.note("'mqlite help' lists the commands")
    return MISUSED


def _subcommands(name: str) -> list[str]:
    """Returns the two-word commands whose first word is `name`."""
    return [full_name for full_name in COMMANDS if full_name.startswith(f"{name} ")]


def _usage_of(name: str) -> str:
    lines = [f"Usage: mqlite {name} <command> [flags]", ""]
    lines.extend(_summary(COMMANDS[full_name]) for full_name in _subcommands(name))
    return "\n".join([*lines, "", f"'mqlite {name} <command> -h' lists the flags of a command."])


def _summary(entry: Entry) -> str:
    return f"  {entry.name:<20} {entry.summary}"


def usage() -> str:
    """Returns the text of `mqlite help`, which lists every command."""
    lines = [_INTRODUCTION]
    for title, entries in GROUPS.items():
        lines.append(f"{title}:")
        lines.extend(map(_summary, entries))
        lines.append("")
    return "\n".join(lines)
