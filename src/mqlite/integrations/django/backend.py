"""A backend for Django's Tasks framework, which stores each task as a job in Django's own database.

The job's `subject` is the task's import path, by which a worker finds the task.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib import import_module
from typing import Annotated, Any, Final, cast

import msgspec
from django.apps import apps
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.utils import timezone
from django.utils.module_loading import module_has_submodule

import mqlite
from mqlite.api.messages import BaseMessage
from mqlite.integrations.django import database, execution, options, results
from mqlite.integrations.django.compat import (
    BaseTaskBackend,
    base,
    exceptions,
    signals,
    task_backends,
)
from mqlite.integrations.django.results import TaskCall, TaskRecord
from mqlite.integrations.django.task_class import DjangoTask
from mqlite.receiver.options import ReceiverOptions, validate_receiver_options
from mqlite.receiver.routes import Route
from mqlite.requests.base import RequestGenerator
from mqlite.requests.checks import to_positive_ms
from mqlite.requests.queues import create_queue
from mqlite.requests.settings import to_stored_settings as stored_settings
from mqlite.runtime.safe_logging import get_logger
from mqlite.serialization.encoders import check_estimated_size, check_size
from mqlite.stores.sqlite.transactions.django_setup import AtomicLock
from mqlite.tasks import periodic
from mqlite.tasks.connection import size_limits
from mqlite.tasks.execution import (
    DEFAULT_UNKNOWN_WAIT,
    QUEUE_SETTINGS,
    UnknownTasks,
    build_task_route,
)
from mqlite.tasks.retries import MAX_ATTEMPTS
from mqlite.tasks.rules import TaskRules
from mqlite.types.limits import DEFAULT_MAX_MESSAGE_BYTES
from mqlite.types.queues import QueueInfo

_APP: Final = "mqlite.integrations.django"
_SPARE_CRASHES: Final = 2
"""By default, a task that does not set `retries` survives this many worker crashes."""
_log: Final = get_logger("mqlite.receiver")


class BackendOptions(msgspec.Struct, rename="upper", forbid_unknown_fields=True):
    """The OPTIONS of the backend, whose keys are these names in upper case."""

    database: str = "default"
    """The alias in Django's DATABASES."""
    schema: str = "public"
    attempts: Annotated[int, msgspec.Meta(ge=1, le=MAX_ATTEMPTS)] = 1
    retain: Any = "1d"
    """How long a finished task's result is kept."""
    unknown_wait: Any = DEFAULT_UNKNOWN_WAIT
    """How long a task that this worker cannot import waits for a worker that can."""
    queue: dict[str, Any] = {}
    """The settings of each queue, as for `create_queue`."""
    worker: dict[str, Any] = {}
    """The `ReceiverOptions` of each queue's worker."""
    sqlite_lock: AtomicLock = "first_query"
    """When an `atomic` block takes the write lock of a SQLite file."""


class MqliteBackend(BaseTaskBackend):
    """The BACKEND for the setting TASKS. Raises ImproperlyConfigured for invalid settings."""

    task_class = DjangoTask
    supports_async_task = True
    supports_defer = True
    supports_get_result = True
    supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        self._rules: dict[Any, TaskRules] = {}
        """Each task's validated mqlite options, such as retries and timeouts, by its function."""
        self._routes: dict[str, Route] = {}
        """Each task's `Route`, which tells a worker how to run it, by the task's import path."""
        setting_name = f"TASKS[{alias!r}]"
        try:
            self.config = msgspec.convert(self.options, BackendOptions)
        except msgspec.ValidationError as error:
            known = ", ".join(BackendOptions.__struct_fields__).upper()
            raise ImproperlyConfigured(
                f"OPTIONS of {setting_name}: {error}; known are {known}"
            ) from None
        try:
            to_positive_ms(self.config.retain, "RETAIN")
            self._unknown_tasks = UnknownTasks(self.config.unknown_wait, "UNKNOWN_WAIT")
            # These two calls only validate the options: the request is built but never sent.
            create_queue(alias, **self.config.queue)
            validate_receiver_options(alias, cast(ReceiverOptions, self.config.worker))
        except mqlite.InvalidArgument as error:
            raise ImproperlyConfigured(f"OPTIONS of {setting_name}: {error}") from None
        if {"batch", "type"} & self.config.worker.keys():
            raise ImproperlyConfigured(f"WORKER of {setting_name} cannot have batch or type")
        self._queue_settings: Any = QUEUE_SETTINGS | self.config.queue
        if not self.queues or isinstance(params.get("QUEUES"), str):
            raise ImproperlyConfigured(
                f"QUEUES of {setting_name} must name the queues to create, in a list"
            )
        if self.config.queue.get("max_delivery_count", self.config.attempts) < self.config.attempts:
            raise ImproperlyConfigured(
                f"max_delivery_count of {setting_name} must be at least ATTEMPTS"
            )

    def check(self, **kwargs: Any) -> Iterator[checks.CheckMessage]:
        if not apps.is_installed(_APP):
            yield checks.Error(f"add {_APP!r} to INSTALLED_APPS", id="mqlite.E001")

    def enqueue(self, task: base.Task[..., Any], args: Any, kwargs: Any) -> base.TaskResult[Any]:
        """Enqueues the task in Django's current transaction, if there is one: workers see the
        task after the commit, and never after a rollback. Raises TypeError or ValueError for
        arguments that are not JSON."""
        new_job, call = self._prepare(task, args, kwargs)
        with self._outbox() as outbox:
            [job] = outbox.enqueue_batch([new_job])
        result = results.build_task_result(self.alias, job, TaskRecord(call))
        signals.task_enqueued.send(type(self), task_result=result)
        return result

    def _prepare(
        self, task: base.Task[..., Any], args: Any, kwargs: Any
    ) -> tuple[mqlite.OutJob, TaskCall]:
        """Validates a task and its arguments. Returns the job to enqueue, and the `TaskCall` that
        is encoded in the job's body."""
        self.validate_task(task)
        if not _is_same_function(results.import_task(task.module_path).func, task.func):
            raise mqlite.InvalidArgument(
                f"{task.module_path} names another task, which a worker would run instead; give "
                "each function its own name"
            )
        _refuse_oversized(args, kwargs)
        due = task.run_after
        call = TaskCall(
            results.round_trip_json(args), results.round_trip_json(kwargs), int(task.priority), due
        )
        aware_due = timezone.make_aware(due) if due and timezone.is_naive(due) else due
        # The template holds the job's options, and `build_job` adds the body to make the job.
        template = self._rules_of(task).build_job_template(
            {"queue": task.queue_name, "priority": call.priority, "at": aware_due}
        )
        return template.build_job(msgspec.json.encode(call), call.args, call.kwargs), call

    @contextmanager
    def _outbox(self) -> Iterator[mqlite.Outbox]:
        """Yields an `Outbox`, which enqueues jobs in a transaction of Django's connection. If a
        table or queue is missing, the error gets a note that recommends `migrate`."""
        with (
            database.add_migrate_hint_on_error(
                self.config.database, mqlite.NotFound, mqlite.SchemaMismatch
            ),
            database.ensure_transaction(self.config.database) as connection,
        ):
            outbox: mqlite.Outbox = mqlite.outbox(connection, schema=self.config.schema)
            yield outbox

    def get_result(self, result_id: str) -> base.TaskResult[Any]:
        """Returns a task's result. Raises TaskResultDoesNotExist for an unknown id, and for a
        result that is no longer retained."""
        try:
            stored = database.read_job(self.config.database, self.config.schema, str(result_id))
            return results.build_task_result(
                self.alias, stored[0], results.build_task_record(*stored)
            )
        except (mqlite.NotFound, ImportError, msgspec.DecodeError) as error:
            raise exceptions.TaskResultDoesNotExist(result_id) from error

    def open(self) -> mqlite.Embedded:
        """Opens the database and returns mqlite's handle for it, with a worker declared for each of
        QUEUES. The caller must close the handle.

        This creates or updates the tables and queues, so call it outside of transactions.
        """
        from mqlite.tasks.workers import TaskWorkers

        config = self.config
        # Do not prefetch by default: short and long tasks share a queue, so a prefetched task could
        # wait behind a long one.
        run_options: Any = {"prefetch": 0} | config.worker
        # Inside `atomic`, `add_atomic_hint_on_error` adds advice to the error for a lock timeout.
        with database.add_atomic_hint_on_error(config.database), ExitStack() as on_failure:
            mq = mqlite.open(
                database.mqlite_location_of(config.database, config.schema), **size_limits()
            )
            on_failure.callback(mq.close)
            mq.workers = TaskWorkers(self._set_up_periodic_tasks)
            # Write only if something has changed. A running task may hold a SQLite file's write
            # lock for a long time, and a write would have to wait for it.
            for queue in self._outdated_queues(mq.list_queues()):
                mq.create_queue(queue, **self._queue_settings)
            for queue in sorted(self.queues):
                mq.workers.route(queue, self._route, uses_loop=False, **run_options)
            on_failure.pop_all()
        return mq

    def _needs_migration(self) -> bool:
        """Whether `open` would create or update a table or queue."""
        try:
            existing_queues = database.read_queues(self.config.database, self.config.schema)
        except mqlite.SchemaMismatch:
            return True
        return bool(self._outdated_queues(existing_queues))

    def _outdated_queues(self, existing_queues: list[QueueInfo]) -> list[str]:
        """The names in QUEUES that are missing, or have other settings."""
        current_settings = {
            each.name: msgspec.structs.asdict(each.config) for each in existing_queues
        }
        wanted_settings = stored_settings(self._queue_settings).items()
        return [
            name
            for name in sorted(self.queues)
            if not wanted_settings <= current_settings.get(name, {}).items()
        ]

    def run_task(self, message: mqlite.Delivery) -> Any:
        """Runs the task that the message names. Use it as a queue's handler."""
        return self._route(message).handler(message)

    def _rules_of(self, task: base.Task[..., Any]) -> TaskRules:
        """Returns a task's rules: its `task_options`, with the backend's OPTIONS as defaults."""
        if task.func not in self._rules:
            config, task_options = self.config, options.options_of(task.func)
            merged: Any = {"retries": config.attempts - 1, "retain": config.retain, **task_options}
            if "retries" not in task_options or "retry_initial_delay" in config.queue:
                merged.setdefault("backoff", 0)  # the queue's retry policy decides
            # Each attempt is one delivery. If the queue allows more than ATTEMPTS, the extra ones
            # (`extra_attempts_after_crash`) are only for crashes. A task with its own `retries` gets no extras.
            max_deliveries = config.queue.get(
                "max_delivery_count", config.attempts + _SPARE_CRASHES
            )
            self._rules[task.func] = TaskRules(
                task.module_path,
                options.without_context_parameter(task.func, task.takes_context),
                merged,
                extra_attempts_after_crash=0
                if "retries" in task_options
                else max_deliveries - config.attempts,
            )
        return self._rules[task.func]

    def _route(self, message: BaseMessage) -> Route:
        """Returns the route for a message's task, and imports the task at its first message."""
        path = message.subject
        if path not in self._routes:
            try:
                rules = self._rules_of(results.import_task(path))
            except results.NotATask as error:
                return Route(partial(_reject, str(error)))
            except Exception as error:  # importing runs the project's code
                return self._unknown_tasks.route(f"cannot import task {path[:255]!r}: {error}")
            retry = rules.retry_policy
            self._routes[path] = build_task_route(
                rules,
                partial(execution.run_task, self, retry),
                decode_result=lambda job: msgspec.convert(job.result, TaskRecord).return_value,
                # Only timeouts and crashes reach this callback; `execution.run_task` handles the
                # task's own exceptions. `max_attempts_with_crashes` exceeds `attempts` if the task has extra
                # attempts for crashes. `counts_as_crash` then counts a timeout as a crash, so it can use them.
                failure_to_outcome=partial(
                    retry.outcome_of_failure,
                    counts_as_crash=retry.max_attempts_with_crashes > retry.max_attempts,
                ),
            )
        return self._routes[path]

    def _set_up_periodic_tasks(self, _: object) -> RequestGenerator[None]:
        """Yields the requests that make the stored schedules match this backend's periodic
        tasks."""
        _import_task_modules()
        tasks = [results.import_task(path) for path in [*options.periodic_task_paths]]
        schedules = {
            (task.queue_name, task.module_path): self._rules_of(task).build_schedule(
                int(task.priority), msgspec.json.encode(TaskCall(priority=int(task.priority)))
            )
            for task in tasks
            if task.backend == self.alias
        }
        yield from periodic.sync_schedules(schedules, self.queues, self._has_loaded)

    def _has_loaded(self, path: str) -> bool:
        """Returns whether this process has imported a task of this backend with this path."""
        module, _, name = path.rpartition(".")
        task = getattr(sys.modules.get(module), name, None)
        return isinstance(task, base.Task) and task.backend == self.alias


def all_backends() -> list[MqliteBackend]:
    """The mqlite backends in TASKS. Raises ImproperlyConfigured."""
    return [each for each in task_backends.all() if isinstance(each, MqliteBackend)]


def backends_stored_in(connection: Any) -> list[MqliteBackend]:
    """Returns the backends that store their tasks in this connection's database.

    An unsupported database, such as one in memory, has none, so tests that enqueue nothing need no
    file.
    """
    backends = [each for each in all_backends() if each.config.database == connection.alias]
    return backends if backends and database.is_supported_database(connection) else []


def _refuse_oversized(args: Any, kwargs: Any) -> None:
    """Rejects huge arguments before Django normalizes them, which takes many times the memory of
    their JSON.

    The size is only an estimate, because Django encodes some types differently. So the estimate is
    allowed to reach twice the limit; the exact size is checked later.
    """
    check_estimated_size((args, kwargs), lambda: DEFAULT_MAX_MESSAGE_BYTES)
    try:
        size = len(msgspec.json.encode((args, kwargs)))
    except (TypeError, ValueError, OverflowError):
        return  # Django decides which types are accepted
    if size > 2 * DEFAULT_MAX_MESSAGE_BYTES:
        check_size(size, DEFAULT_MAX_MESSAGE_BYTES)


def _is_same_function(imported: Any, enqueued: Any) -> bool:
    """Returns whether two functions are the same, allowing for a module reload, which creates new
    functions with equal code. Equal code is not enough for a closure, which may have captured
    different values."""
    imported_code, enqueued_code = (
        getattr(each, "__code__", each) for each in (imported, enqueued)
    )
    return imported is enqueued or (imported_code == enqueued_code and not enqueued.__closure__)


def _reject(problem: str, _: object) -> mqlite.Reject:
    return mqlite.Reject("UnknownTask", problem)


def _import_task_modules() -> None:
    """Imports the `tasks` module of each installed app, to discover periodic tasks."""
    for app in apps.get_app_configs():
        if module_has_submodule(app.module, "tasks"):
            try:
                import_module(f"{app.name}.tasks")
            except Exception:
                _log.exception(
                    "cannot import %s.tasks; its periodic tasks are not set up", app.name
                )
