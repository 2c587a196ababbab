"""Loads the application of `mqlite worker` or of `--app`, and opens its queue."""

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
from mqlite.cli.connect import Address, choose_target, embedded, open_embedded
from mqlite.cli.streams import CommandError
from mqlite.durations import to_ms
from mqlite.queue import MQ, AsyncMQ
from mqlite.receiver.frontend.workers import Workers
from mqlite.receiver.job_records import annotate_all_records
from mqlite.receiver.options import RunOptions, read_pool
from mqlite.runtime.safe_logging import LineHandler

_OURS: Final = os.path.dirname(mqlite.__file__)
CLEAR_LINE: Final = "\r\x1b[K"
_DURATIONS: Final = ("dlq_max_age", "retain_runs", "timeout", "connect_timeout", "retry_for")
_CANARY: Final = logging.getLogger(__name__)
"""Disabled only by `dictConfig` and `fileConfig`, which by default disable all existing loggers. Ours
exist merely because the command is imported before the application."""
_DRIVER_VARIABLE: Final = re.compile(r"(MQLITE_|PG|SSL_|KRB5).*|\w+_PROXY", re.IGNORECASE)


class WorkerArguments(msgspec.Struct):
    """What the command line says; children get it from the supervisor. `live`: the supervisor shows a line
    of counters on the terminal. `endpoint` and `token` were chosen by `target_flags` and
    `target_variables`. `database` is that of `--db`."""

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

    def target(self) -> Address:
        """Importing the application may have changed the environment, as `load_dotenv` does."""
        if target_variables() == self.target_variables:
            return Address(self.endpoint, self.token)
        return choose_target(*self.target_flags)


def target_variables() -> list[str | None]:
    return [os.environ.get(name) for name in ("MQLITE_ENDPOINT", "MQLITE_TOKEN")]


class Application(NamedTuple):
    """`open` is None where the flags and the environment say which queue to use."""

    workers: Workers
    open: Callable[[], MQ | AsyncMQ] | None


def load(arguments: WorkerArguments) -> Application:
    """What `module:name` stands for, with the flags applied. Raises CommandError, InvalidArgument."""
    found = _find(arguments.app)
    concurrency, max_running = arguments.concurrency, arguments.max_running
    database, hint = arguments.database, ""
    if isinstance(found, Workers):
        application = Application(found, partial(open_embedded, database) if database else None)
    elif isinstance(found, mqlite.App):
        if database:
            found._connection = found._connection.relocated(database)
        target = Address("", "") if database else arguments.target()
        application = Application(*found._worker_setup(*target))
        hint = "; list the modules with its tasks in App(include=[...])"
    elif database:
        raise CommandError(f"--db cannot be used with {arguments.app}, which opens its own queue")
    elif isinstance(found, MQ | AsyncMQ):
        application = Application(found.workers, lambda: found)
    else:
        application = Application(*found._worker_setup(*arguments.target()))
    if hasattr(type(found), "_worker_setup"):
        max_running = max_running or concurrency
        concurrency = concurrency or max_running
    workers = application.workers
    if not list(workers):
        raise CommandError(f"{arguments.app} declares no workers{hint}")
    changed: RunOptions = {"concurrency": concurrency} if concurrency else {}
    if not arguments.tracebacks:
        changed["tracebacks"] = False
    workers.limit(arguments.queues, **changed | cast(RunOptions, arguments.timeouts))
    workers.pool = read_pool(
        max_running or workers.pool.max_running or None,
        arguments.strict_order or workers.pool.strict_order,
    )
    _weigh(workers, arguments)
    return application


def _weigh(workers: Workers, arguments: WorkerArguments) -> None:
    by_queue = {worker.queue: worker for worker in workers}
    for queue, weight in arguments.weights.items():
        if queue not in by_queue:
            raise CommandError(f"--weight names queue {queue!r}, which this worker does not run")
        by_queue[queue].options = {**by_queue[queue].options, "weight": weight}
    if (arguments.weights or arguments.strict_order) and not workers.pool.max_running:
        raise CommandError("--weight and --strict-order require --max-running")


def _find(app: str) -> Any:
    """The application at `module:name`, or the only one in `module`. Modules are looked for in the
    current directory first."""
    module, colon, name = app.partition(":")
    if not module or (colon and not name) or name.startswith("//"):
        raise CommandError("give the application as module or module:name, such as tasks:app")
    if module.endswith(".py") and os.path.isfile(module):
        module = os.path.relpath(module).removesuffix(".py").replace(os.sep, ".")
    sys.path.insert(0, os.getcwd())
    try:
        found: Any = import_module(module)
    except (Exception, SystemExit) as error:
        raise CommandError(f"cannot import {module}: {reason(error)}") from None
    if not name:
        return _only_application(found)
    try:
        for part in name.split("."):
            found = getattr(found, part)
    except AttributeError:
        raise CommandError(f"{module} has no {name!r}") from None
    if not _is_application(found):
        raise CommandError(
            f"{app} is of type {type(found).__name__}; it must be mqlite.Workers,"
            " mqlite.App, or a queue with workers"
        )
    return found


def _is_application(value: object) -> bool:
    """Not `isinstance`, which would evaluate a lazy proxy such as Flask's `request`."""
    kind = type(value)
    return issubclass(kind, Workers | MQ | AsyncMQ) or hasattr(kind, "_worker_setup")


def _only_application(module: ModuleType) -> Any:
    """A queue without handlers counts only if there is nothing else. So does the app of an
    imported task."""
    values = vars(module)
    found = {name: value for name, value in values.items() if _is_application(value)}
    runnable = {
        name: value
        for name, value in found.items()
        if not isinstance(value, MQ | AsyncMQ) or list(value.workers)
    }
    tasks = {name: each._app for name, each in values.items() if type(each) is mqlite.Task}
    candidates = runnable or tasks or found
    if len({*map(id, candidates.values())}) == 1:
        return next(iter(candidates.values()))
    if not (runnable or found):
        raise CommandError(
            f"{module.__name__} has no mqlite.App or mqlite.Workers; name the module that has one"
        )
    choices = " or ".join(f"{module.__name__}:{name}" for name in runnable or found)
    raise CommandError(f"{module.__name__} has several applications; give {choices}")


def variables_of(app: str) -> dict[str, str | None]:
    """The environment that makes a command use this application's queue. Raises CommandError, and
    what opening the queue raises."""
    with redirect_stdout(sys.stderr):  # what the module prints must not mix with JSON output
        found = _find(app)
        if isinstance(found, Workers):
            return {}
        if isinstance(found, MQ | AsyncMQ):
            return _variables_of_handle(found, app)
        if not isinstance(found, mqlite.App):
            raise CommandError(f"{app} works only with 'mqlite worker'; give --db")
        if named := found._connection.named():
            return _variables(*named)
        with found._connection.open() as mq:
            return _variables_of_handle(mq, app)


def _variables_of_handle(mq: MQ | AsyncMQ, app: str) -> dict[str, str | None]:
    store = StoreAddress.of(mq, ambient=False)
    if not store.location:
        raise CommandError(f"the queue of {app} can be opened only by the application itself")
    options = {
        "synchronous": "MQLITE_SYNC",
        "max_message_bytes": "MQLITE_MAX_MESSAGE_BYTES",
        "max_result_bytes": "MQLITE_MAX_RESULT_BYTES",
    }
    chosen = {
        name: str(store.options[key]) for key, name in options.items() if key in store.options
    }
    return _variables(store.location, store.token) | chosen


def _variables(location: str, token: str | None) -> dict[str, str | None]:
    """A database has no token."""
    if token is None:
        return {"MQLITE_DB": location, "MQLITE_ENDPOINT": None}
    return {"MQLITE_DB": None, "MQLITE_ENDPOINT": location, "MQLITE_TOKEN": token}


def reason(error: BaseException) -> str:
    """The failure and the innermost place that is not ours, in one line."""
    trace, place = error.__traceback__, ""
    while trace is not None:
        file = trace.tb_frame.f_code.co_filename
        if not file.startswith(("<", _OURS)) and "importlib" not in file:
            place = f" ({os.path.basename(file)}, line {trace.tb_lineno})"
        trace = trace.tb_next
    return f"{type(error).__name__}: {error}{place}"


def open_queue(application: Application, arguments: WorkerArguments) -> MQ | AsyncMQ:
    """The handle for handlers, to be closed by the caller. It is async if they need an event loop."""
    if application.open is not None:
        mq = application.open()
    elif (broker := arguments.target()).endpoint:
        mq = mqlite.connect(broker.endpoint, token=broker.token)
    else:
        mq = open_embedded()
    own = mq.__dict__.get("workers") is application.workers
    if own or isinstance(mq, AsyncMQ) or not application.workers.needs_loop:
        return mq
    if isinstance(mq, mqlite.Client):
        target = mq._target
        return mqlite.AsyncClient(target.base_url, token=target.token, **target.options)
    assert isinstance(mq, mqlite.Embedded)
    return mqlite.AsyncEmbedded(mq.opened)


class StoreAddress(msgspec.Struct):
    """How the supervisor opens the application's queue. Without a `location` it cannot do so from a
    description; if the queue is not `shared`, no other process can use it at all.

    `place` names the database without credentials. `variables` are those that drivers read, such as
    PGPASSWORD. It is `ambient` if the application has left the choice to flags and environment."""

    location: str = ""
    token: str | None = None
    options: dict[str, Any] = {}
    shared: bool = True
    place: str = ""
    variables: dict[bytes, bytes] = {}
    ambient: bool = False

    @classmethod
    def of(cls, mq: MQ | AsyncMQ, *, ambient: bool) -> StoreAddress:
        target, opened = getattr(mq, "_target", None), getattr(mq, "opened", None)
        if target is None and (opened is None or opened.database is None):
            return cls(shared=False)
        source: Any = target or opened
        options = {name: value for name, value in source.options.items() if value is not None}
        if "clock" in options or options.get("share") is False:
            return cls(shared=False)
        if "ssl_context" in options:
            return cls()
        options.pop("logger", None)
        for name in options.keys() & _DURATIONS:
            options[name] = to_ms(options[name], name) / 1000
        if target is not None:
            location, token = target.base_url, target.token
        else:
            location, token = os.fspath(source.database), None
        place = str(source.location) if _takes_login(mq) else location
        variables = _driver_variables()
        return cls(location, token, options, place=place, variables=variables, ambient=ambient)

    @contextmanager
    def opened(self) -> Iterator[MQ]:
        """The queue, with the child's `variables` in this process until the block ends."""
        before = _driver_variables()
        _set_driver_variables(self.variables)
        try:
            if self.token is not None:
                with mqlite.connect(self.location, token=self.token, **self.options) as client:
                    yield client
            elif self.ambient:
                with embedded(self.location) as mq:
                    yield mq
            else:
                with mqlite.open(self.location, **self.options) as mq:
                    yield mq
        finally:
            _set_driver_variables(before)

    def follow(self, mq: Any, store: Any) -> bool:
        """Give `mq`, which was opened from this address, the login of a later child's address. Returns
        False if that names another database."""
        later = msgspec.convert(store, StoreAddress)
        if later.place != self.place:
            return False
        if later.location and _takes_login(mq):
            _set_driver_variables(later.variables)
            mq.core.store.location.use_login(later.location)
        return True


def _takes_login(mq: Any) -> bool:
    """Whether it can change its credentials while it is open, as on PostgreSQL."""
    return hasattr(mq, "opened") and hasattr(mq.opened.location, "use_login")


def _driver_variables() -> dict[bytes, bytes]:
    """As bytes, because a value need not be valid Unicode."""
    names = filter(_DRIVER_VARIABLE.fullmatch, [*os.environ])
    return {os.fsencode(name): os.fsencode(os.environ[name]) for name in names}


def _set_driver_variables(wanted: dict[bytes, bytes]) -> None:
    present = _driver_variables()
    for name, value in wanted.items() - present.items():
        os.environ[os.fsdecode(name)] = os.fsdecode(value)
    for name in present.keys() - wanted.keys():
        del os.environ[os.fsdecode(name)]


def stderr_handler(arguments: WorkerArguments) -> logging.Handler:
    if not arguments.json_log:
        return LineHandler(CLEAR_LINE if arguments.live else "")
    from mqlite.cli.logs import JsonFormatter  # it imports parts of the broker

    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(JsonFormatter())
    return handler


def set_up_logging(arguments: WorkerArguments) -> None:
    """After the application was imported. It logs to standard error unless the application has set up
    logging; `--log-format json` also applies to the application's handlers for the standard streams."""
    handler = stderr_handler(arguments)
    logging.basicConfig(level=arguments.level.upper(), handlers=[handler])
    for each in logging.root.handlers if arguments.json_log else ():
        if getattr(each, "stream", None) in (sys.stdout, sys.stderr):
            each.setFormatter(handler.formatter)
    if _CANARY.disabled:
        for logger in own_loggers():
            logger.disabled = False
    annotate_all_records()


def own_loggers() -> list[logging.Logger]:
    names = [name for name in [*logging.root.manager.loggerDict] if name.split(".")[0] == "mqlite"]
    return [*map(logging.getLogger, names)]
