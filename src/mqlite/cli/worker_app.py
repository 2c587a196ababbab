"""Loads the application of `mqlite worker` or of `--app`, and opens its database or broker.

- A *handle* (`MQ` or `AsyncMQ`) is an open database or a broker's client.
- A *handler* is a function that processes a queue's messages. `mqlite.Workers` is a set of them.
- An *application* is a `Workers`, a handle with its own `workers`, or an object such as
  `mqlite.App` whose `_worker_setup` method returns a `Workers` and a function that opens a handle.
- The *supervisor* is the main process of `mqlite worker`. Its children import the application.
"""

from __future__ import annotations

import logging
import os
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stdout
from functools import partial
from importlib import import_module
from types import ModuleType
from typing import Any, Final, NamedTuple, cast

import msgspec

import mqlite
from mqlite.cli.connect import BrokerAddress, choose_broker_address, embedded_handle, open_embedded
from mqlite.cli.streams import CommandError
from mqlite.durations import to_ms
from mqlite.queue import MQ, AsyncMQ
from mqlite.receiver.frontend.workers import Workers
from mqlite.receiver.job_log_attributes import annotate_all_records
from mqlite.receiver.options import RunOptions, validate_pool_settings
from mqlite.runtime.safe_logging import LineHandler

_PACKAGE_DIR: Final = os.path.dirname(mqlite.__file__)
CLEAR_LINE: Final = "\r\x1b[K"
"""Erases the terminal's current line, on which the supervisor shows its counters."""
_DURATION_OPTIONS: Final = ("dlq_max_age", "retain_runs", "timeout", "connect_timeout", "retry_for")
_PROBE_LOGGER: Final = logging.getLogger(__name__)
"""By default, `dictConfig` and `fileConfig` disable all existing loggers, including mqlite's. If
this logger is disabled, the application has made such a call, and `set_up_logging` enables mqlite's
loggers again."""
_DRIVER_VARIABLE_NAME: Final = re.compile(r"(MQLITE_|PG|SSL_|KRB5).*|\w+_PROXY", re.IGNORECASE)


class WorkerArguments(msgspec.Struct):
    """The parsed command line, which the supervisor passes to its children.

    - `timeouts`: `grace` and `drain_timeout` in seconds, if they were given.
    - `level`: the log level.
    - `live`: the supervisor shows a line of counters on the terminal.
    - `spawn`: `--processes` was given, so `multiprocessing` defaults to the spawn method.
    - `target_flags`: the values of `--endpoint` and `--token`.
    - `target_variables`: the values of MQLITE_ENDPOINT and MQLITE_TOKEN when the command started.
    - `endpoint`, `token`: the broker that those flags and variables selected; empty if none.
    - `database`: the value of `--db`.
    """

    app: str
    queues: list[str]
    concurrency: int | None
    max_running: int | None
    strict_order: bool
    weights: dict[str, int]
    timeouts: dict[str, float]
    level: str
    live: bool
    spawn: bool
    endpoint: str
    token: str
    target_flags: tuple[str | None, str | None]
    target_variables: list[str | None]
    argv: list[str]
    tracebacks: bool = True
    json_log: bool = False
    database: str = ""

    def resolve_broker_address(self) -> BrokerAddress:
        """Returns the broker's address. It is chosen again if importing the application changed the
        environment, as `load_dotenv` does."""
        if read_broker_variables() == self.target_variables:
            return BrokerAddress(self.endpoint, self.token)
        return choose_broker_address(*self.target_flags)


def read_broker_variables() -> list[str | None]:
    return [os.environ.get(name) for name in ("MQLITE_ENDPOINT", "MQLITE_TOKEN")]


class LoadedApplication(NamedTuple):
    """An application's handlers, and a function that opens a handle for them. `open_handle` is None if the
    flags and the environment select the database or broker."""

    workers: Workers
    open_handle: Callable[[], MQ | AsyncMQ] | None


def load_application(arguments: WorkerArguments) -> LoadedApplication:
    """Imports the application at `module:name` and applies the flags to it. Raises CommandError or
    InvalidArgument."""
    declared_app = _import_application(arguments.app)
    concurrency, max_running = arguments.concurrency, arguments.max_running
    database, hint = arguments.database, ""
    if isinstance(declared_app, Workers):
        application = LoadedApplication(
            declared_app, partial(open_embedded, database) if database else None
        )
    elif isinstance(declared_app, mqlite.App):
        if database:
            declared_app._connection = declared_app._connection.for_database(database)
        broker = BrokerAddress("", "") if database else arguments.resolve_broker_address()
        application = LoadedApplication(*declared_app._worker_setup(*broker))
        hint = "; list the modules with its tasks in App(include=[...])"
    elif database:
        raise CommandError(f"--db cannot be used with {arguments.app}, which opens its own queue")
    elif isinstance(declared_app, MQ | AsyncMQ):
        application = LoadedApplication(declared_app.workers, lambda: declared_app)
    else:
        application = LoadedApplication(
            *declared_app._worker_setup(*arguments.resolve_broker_address())
        )
    # Normally `--concurrency` limits each queue, and `--max-running` the whole process. For an App,
    # `--concurrency` also means the whole process, so each flag defaults to the other.
    if hasattr(type(declared_app), "_worker_setup"):
        max_running = max_running or concurrency
        concurrency = concurrency or max_running
    workers = application.workers
    if not list(workers):
        raise CommandError(f"{arguments.app} declares no workers{hint}")
    overrides: RunOptions = {"concurrency": concurrency} if concurrency else {}
    if not arguments.tracebacks:
        overrides["tracebacks"] = False
    workers.limit(arguments.queues, **overrides | cast(RunOptions, arguments.timeouts))
    workers.pool = validate_pool_settings(
        max_running or workers.pool.max_running or None,
        arguments.strict_order or workers.pool.strict_order,
    )
    _apply_weights(workers, arguments)
    return application


def _apply_weights(workers: Workers, arguments: WorkerArguments) -> None:
    by_queue = {worker.queue: worker for worker in workers}
    for queue, weight in arguments.weights.items():
        if queue not in by_queue:
            raise CommandError(f"--weight names queue {queue!r}, which this worker does not run")
        by_queue[queue].options = {**by_queue[queue].options, "weight": weight}
    if (arguments.weights or arguments.strict_order) and not workers.pool.max_running:
        raise CommandError("--weight and --strict-order require --max-running")


def _import_application(app: str) -> Any:
    """Returns the application at `module:name`, or the only one in `module`. The current directory
    is searched first."""
    module, colon, name = app.partition(":")
    if not module or (colon and not name) or name.startswith("//"):
        raise CommandError("give the application as module or module:name, such as tasks:app")
    if module.endswith(".py") and os.path.isfile(module):
        module = os.path.relpath(module).removesuffix(".py").replace(os.sep, ".")
    sys.path.insert(0, os.getcwd())
    try:
        imported: Any = import_module(module)
    except (Exception, SystemExit) as error:
        raise CommandError(f"cannot import {module}: {describe_error(error)}") from None
    if not name:
        return _only_application(imported)
    try:
        for part in name.split("."):
            imported = getattr(imported, part)
    except AttributeError:
        raise CommandError(f"{module} has no {name!r}") from None
    if not _is_application(imported):
        raise CommandError(
            f"{app} is of type {type(imported).__name__}; it must be mqlite.Workers,"
            " mqlite.App, or a queue with workers"
        )
    return imported


def _is_application(value: object) -> bool:
    """Whether a value is an application. This avoids `isinstance`, which would evaluate a lazy
    proxy such as Flask's `request`."""
    kind = type(value)
    return issubclass(kind, Workers | MQ | AsyncMQ) or hasattr(kind, "_worker_setup")


def _only_application(module: ModuleType) -> Any:
    """Returns a module's only application. Raises CommandError if it has none or several.

    The candidates are the first of these groups that is not empty: the applications other than
    handles without handlers; the `App` objects of the module's tasks; the handles without handlers.
    """
    values = vars(module)
    applications = {name: value for name, value in values.items() if _is_application(value)}
    runnable = {
        name: value
        for name, value in applications.items()
        if not isinstance(value, MQ | AsyncMQ) or list(value.workers)
    }
    apps_of_tasks = {name: each._app for name, each in values.items() if type(each) is mqlite.Task}
    candidates = runnable or apps_of_tasks or applications
    if len({*map(id, candidates.values())}) == 1:
        return next(iter(candidates.values()))
    if apps_of_tasks and not runnable:
        raise CommandError(
            f"{module.__name__} has tasks of several apps; name the module that has the app to use"
        )
    if not candidates:
        raise CommandError(
            f"{module.__name__} has no mqlite.App or mqlite.Workers; name the module that has one"
        )
    choices = " or ".join(f"{module.__name__}:{name}" for name in candidates)
    raise CommandError(f"{module.__name__} has several applications; give {choices}")


def connection_variables_of_app(app: str) -> dict[str, str | None]:
    """Returns the environment variables that make a command use this application's database or
    broker. A value of None means that the variable must be unset. Raises CommandError, and the
    errors of opening a handle."""
    with redirect_stdout(sys.stderr):  # The module's own output must not mix with JSON output.
        declared_app = _import_application(app)
        if isinstance(declared_app, Workers):
            return {}  # A `Workers` has no database of its own, so the environment applies.
        if isinstance(declared_app, MQ | AsyncMQ):
            return _variables_of_handle(declared_app, app)
        if not isinstance(declared_app, mqlite.App):
            raise CommandError(f"{app} works only with 'mqlite worker'; give --db")
        if location_and_token := declared_app._connection.configured_location():
            return _variables(*location_and_token)
        with declared_app._connection.open() as mq:
            return _variables_of_handle(mq, app)


def _variables_of_handle(mq: MQ | AsyncMQ, app: str) -> dict[str, str | None]:
    address = StoreAddress.from_handle(mq, ambient=False)
    if not address.location:
        raise CommandError(f"the queue of {app} can be opened only by the application itself")
    variable_by_option = {
        "synchronous": "MQLITE_SYNC",
        "max_message_bytes": "MQLITE_MAX_MESSAGE_BYTES",
        "max_result_bytes": "MQLITE_MAX_RESULT_BYTES",
    }
    option_variables = {
        name: str(address.options[key])
        for key, name in variable_by_option.items()
        if key in address.options
    }
    return _variables(address.location, address.token) | option_variables


def _variables(location: str, token: str | None) -> dict[str, str | None]:
    """Returns the variables that select a broker, or a database if `token` is None."""
    if token is None:
        return {"MQLITE_DB": location, "MQLITE_ENDPOINT": None}
    return {"MQLITE_DB": None, "MQLITE_ENDPOINT": location, "MQLITE_TOKEN": token}


def describe_error(error: BaseException) -> str:
    """Describes an error in one line, with the innermost traceback location outside of mqlite."""
    trace, location_text = error.__traceback__, ""
    while trace is not None:
        file = trace.tb_frame.f_code.co_filename
        if not file.startswith(("<", _PACKAGE_DIR)) and "importlib" not in file:
            location_text = f" ({os.path.basename(file)}, line {trace.tb_lineno})"
        trace = trace.tb_next
    return f"{type(error).__name__}: {error}{location_text}"


def open_handle(application: LoadedApplication, arguments: WorkerArguments) -> MQ | AsyncMQ:
    """Opens the handle that the handlers use, which is async if they need an event loop. The
    calling code must close it."""
    if application.open_handle is not None:
        mq = application.open_handle()
    elif (broker := arguments.resolve_broker_address()).endpoint:
        mq = mqlite.connect(broker.endpoint, token=broker.token)
    else:
        mq = open_embedded()
    # Keep the handle if the handlers were declared on it. Otherwise, replace a sync handle with an
    # async one if the handlers need an event loop.
    has_own_workers = mq.__dict__.get("workers") is application.workers
    if has_own_workers or isinstance(mq, AsyncMQ) or not application.workers.needs_loop:
        return mq
    if isinstance(mq, mqlite.Client):
        target = mq._target
        return mqlite.AsyncClient(target.base_url, token=target.token, **target.options)
    assert isinstance(mq, mqlite.Embedded)
    return mqlite.AsyncEmbedded(mq.opened)


class StoreAddress(msgspec.Struct):
    """Describes the application's database or broker, so that the supervisor can open it without
    importing the application.

    - `location`: the path or URL; empty if only the application can open it.
    - `token`: the broker's token, or None if `location` is a database.
    - `options`: the keyword arguments for `mqlite.open` or `mqlite.connect`.
    - `shared`: false if no other process can use the database at all.
    - `place`: identifies the database or broker. It equals `location`, except that it omits the
      credentials if they can be changed on an open handle.
    - `variables`: the environment variables that database drivers read, such as PGPASSWORD.
    - `ambient`: true if the flags and the environment chose the location, not the application.
    """

    location: str = ""
    token: str | None = None
    options: dict[str, Any] = {}
    shared: bool = True
    place: str = ""
    variables: dict[bytes, bytes] = {}
    ambient: bool = False

    @classmethod
    def from_handle(cls, mq: MQ | AsyncMQ, *, ambient: bool) -> StoreAddress:
        """Returns the address of an open handle."""
        # A broker's client has `_target`, and an embedded handle has `opened`.
        target, opened = getattr(mq, "_target", None), getattr(mq, "opened", None)
        if target is None and (opened is None or opened.reopen_target is None):
            return cls(shared=False)
        configuration: Any = target or opened
        options = {
            name: value for name, value in configuration.options.items() if value is not None
        }
        # Other processes can use neither a custom clock nor a database opened with `share=False`.
        if "clock" in options or options.get("share") is False:
            return cls(shared=False)
        # An SSL context cannot be sent to another process, so return an address without a
        # location: the supervisor must then import the application to connect.
        if "ssl_context" in options:
            return cls()
        options.pop("logger", None)
        for name in options.keys() & _DURATION_OPTIONS:
            options[name] = to_ms(options[name], name) / 1000
        if target is not None:
            location, token = target.base_url, target.token
        else:
            location, token = os.fspath(configuration.reopen_target), None
        place = str(configuration.location) if _can_change_credentials(mq) else location
        variables = _driver_variables()
        return cls(location, token, options, place=place, variables=variables, ambient=ambient)

    @contextmanager
    def open_handle(self) -> Iterator[MQ]:
        """Opens a handle for a `with` block. During the block, this process's environment has the
        `variables` of the child that reported this address."""
        before = _driver_variables()
        _set_driver_variables(self.variables)
        try:
            if self.token is not None:
                with mqlite.connect(self.location, token=self.token, **self.options) as client:
                    yield client
            elif self.ambient:
                with embedded_handle(self.location) as mq:
                    yield mq
            else:
                with mqlite.open(self.location, **self.options) as mq:
                    yield mq
        finally:
            _set_driver_variables(before)

    def try_adopt_credentials(self, mq: Any, store: Any) -> bool:
        """Adopts the credentials of a child that started later, and returns True. If that child
        uses a different database, returns False and changes nothing.

        `store` is the child's `StoreAddress` as plain data. `mq` is a handle opened from this
        address; it gets the new credentials only if it can change them while open.
        """
        newer_address = msgspec.convert(store, StoreAddress)
        if newer_address.place != self.place:
            return False
        if newer_address.location and _can_change_credentials(mq):
            _set_driver_variables(newer_address.variables)
            mq.core.store.location.update_credentials(newer_address.location)
        return True


def _can_change_credentials(mq: Any) -> bool:
    """Whether the handle can change its credentials while it is open, as on PostgreSQL."""
    return hasattr(mq, "opened") and hasattr(mq.opened.location, "update_credentials")


def _driver_variables() -> dict[bytes, bytes]:
    """Returns the environment variables that drivers read. They are bytes, because a value need not
    be valid Unicode."""
    names = filter(_DRIVER_VARIABLE_NAME.fullmatch, [*os.environ])
    return {os.fsencode(name): os.fsencode(os.environ[name]) for name in names}


def _set_driver_variables(new_variables: dict[bytes, bytes]) -> None:
    current_variables = _driver_variables()
    for name, value in new_variables.items() - current_variables.items():
        os.environ[os.fsdecode(name)] = os.fsdecode(value)
    for name in current_variables.keys() - new_variables.keys():
        del os.environ[os.fsdecode(name)]


def create_stderr_handler(arguments: WorkerArguments) -> logging.Handler:
    if not arguments.json_log:
        return LineHandler(CLEAR_LINE if arguments.live else "")
    # Imported late, because it loads parts of the broker.
    from mqlite.cli.logs import JsonFormatter

    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(JsonFormatter())
    return handler


def set_up_logging(arguments: WorkerArguments) -> None:
    """Sets up logging to standard error, unless the application has configured logging. Call it
    after importing the application.

    `--log-format json` also applies to the application's log handlers for the standard streams.
    """
    handler = create_stderr_handler(arguments)
    logging.basicConfig(level=arguments.level.upper(), handlers=[handler])
    for each in logging.root.handlers if arguments.json_log else ():
        if getattr(each, "stream", None) in (sys.stdout, sys.stderr):
            each.setFormatter(handler.formatter)
    if _PROBE_LOGGER.disabled:
        for logger in list_mqlite_loggers():
            logger.disabled = False
    annotate_all_records()


def list_mqlite_loggers() -> list[logging.Logger]:
    """Returns all existing loggers of mqlite."""
    names = [name for name in [*logging.root.manager.loggerDict] if name.split(".")[0] == "mqlite"]
    return [*map(logging.getLogger, names)]
