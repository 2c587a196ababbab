"""The parsed command line of `mqlite worker`, which its main process sends to its children."""

from __future__ import annotations

import os

import msgspec

from mqlite.cli.connect import BrokerAddress, choose_broker_address


class WorkerArguments(msgspec.Struct):
    """The options of `mqlite worker`. `field(name=...)` gives a field's serialized name."""

    app_spec: str = msgspec.field(name="app")
    """The application to import, as `module:name` or `module`."""
    queues: list[str]
    """The queues to work on; empty for all."""
    concurrency: int | None
    max_running: int | None
    strict_order: bool
    weights: dict[str, int]
    """The `--weight` of each queue that was given one."""
    timeouts: dict[str, float]
    """The values of `grace` and `drain_timeout` in seconds, if they were given."""
    log_level: str = msgspec.field(name="level")
    show_counters: bool = msgspec.field(name="live")
    """Whether the main process keeps a line of job counters on the terminal, below the log."""
    default_to_spawn: bool = msgspec.field(name="spawn")
    """Whether `multiprocessing` should default to the "spawn" start method in a child process."""
    endpoint: str
    """The broker that was selected when the command started; empty if there is none."""
    token: str
    """The token for that broker."""
    broker_options: tuple[str | None, str | None] = msgspec.field(name="target_flags")
    """The values of `--endpoint` and `--token`."""
    initial_broker_variables: list[str | None] = msgspec.field(name="target_variables")
    """The values of MQLITE_ENDPOINT and MQLITE_TOKEN when the command started."""
    argv: list[str]
    """The main process's `sys.argv`, which each child process adopts."""
    tracebacks: bool = True
    """Whether to store the tracebacks of failed jobs."""
    json_log: bool = False
    database: str = ""
    """The value of `--db`."""
    until_empty: bool = False
    logs_to_terminal: bool = False
    """Whether standard error was a terminal when the command started."""
    excluded_queues: list[str] = []
    """The queues to leave to other workers."""

    def resolve_broker_address(self) -> BrokerAddress:
        """Returns the broker's address. It is chosen again if importing the application changed the
        environment, as `load_dotenv` does."""
        if read_broker_variables() == self.initial_broker_variables:
            return BrokerAddress(self.endpoint, self.token)
        return choose_broker_address(*self.broker_options)


def read_broker_variables() -> list[str | None]:
    return [os.environ.get(name) for name in ("MQLITE_ENDPOINT", "MQLITE_TOKEN")]
