"""Sets up logging in the processes of `mqlite worker`, without overriding the application's own
logging configuration.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, TextIO

from mqlite.cli.output import CLEAR_LINE
from mqlite.cli.streams import has_terminal_closed
from mqlite.cli.worker.arguments import WorkerArguments
from mqlite.receiver.job_log_attributes import annotate_all_records
from mqlite.runtime.safe_logging import LineHandler
from mqlite.supervisor.log_relay import LogRelay

_PROBE_LOGGER: Final = logging.getLogger("mqlite.cli.logging_probe")
"""Detects that the application has disabled all existing loggers, as `dictConfig` and `fileConfig`
do by default. `set_up_logging` then enables mqlite's loggers again. Nothing is logged here."""


def set_up_logging(arguments: WorkerArguments) -> None:
    """Sets up logging to standard error, unless the application has configured logging. Call it
    after importing the application.

    `--log-format json` also applies to the application's log handlers for the standard streams.
    """
    handler = _create_stderr_handler(arguments)
    logging.basicConfig(level=arguments.log_level.upper(), handlers=[handler])
    if arguments.json_log:
        for root_handler in logging.root.handlers:
            if getattr(root_handler, "stream", None) in (sys.stdout, sys.stderr):
                root_handler.setFormatter(handler.formatter)
    if _PROBE_LOGGER.disabled:
        for logger in _list_mqlite_loggers():
            logger.disabled = False
    annotate_all_records()  # Adds the running job's attributes to every log record.


@contextmanager
def relay_logs_to_child(arguments: WorkerArguments) -> Iterator[LogRelay]:
    """Relays the log records of the supervisor (the worker's parent process) to a child process,
    which has the application's logging configuration.

    If this process already has log handlers, as under Django's `manage.py`, they are used instead.
    """
    root = logging.root
    relay = LogRelay(_create_stderr_handler(arguments))
    previous_level = root.level
    if any(logger.handlers for logger in (root, *_list_mqlite_loggers())):
        set_up_logging(arguments)
        yield relay  # It is not attached to any logger, so it gets no records.
        return
    root.addHandler(relay)
    root.setLevel(arguments.log_level.upper())
    try:
        yield relay
    finally:
        root.removeHandler(relay)
        root.setLevel(previous_level)
        relay.close()


def _create_stderr_handler(arguments: WorkerArguments) -> logging.Handler:
    handler = _create_handler_for_format(arguments)
    if arguments.logs_to_terminal:
        handler.addFilter(lambda _: not has_terminal_closed(handler.stream))
    return handler


def _create_handler_for_format(arguments: WorkerArguments) -> logging.StreamHandler[TextIO]:
    if not arguments.json_log:
        # Each log line first erases the line of counters, if one is shown.
        return LineHandler(CLEAR_LINE if arguments.show_counters else "")
    # Imported late, because it loads parts of the broker.
    from mqlite.cli.logs import JsonFormatter

    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(JsonFormatter())
    return handler


def _list_mqlite_loggers() -> list[logging.Logger]:
    names = [name for name in [*logging.root.manager.loggerDict] if name.split(".")[0] == "mqlite"]
    return [*map(logging.getLogger, names)]
