"""Makes `celery inspect scheduled` list the tasks that wait in the database.

Celery lists only the tasks in a worker's in-memory timer. With mqlite, a task with an ETA stays in
the database until it is due, so that list would miss it.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

# The command's reply must fit in one message, so the list of tasks is limited.
_MAX_TASKS_PER_QUEUE: Final = 500
_MAX_TOTAL_BYTES: Final = 512 * 1024


def include_tasks_in_database() -> None:
    """Replaces the worker's handler of the command with one that also reads the database."""
    from celery.worker.control import Panel

    scheduled_in_memory = Panel.data["scheduled"]

    def scheduled(state: Any, **arguments: Any) -> list[Any]:
        return [*scheduled_in_memory(state, **arguments), *_scheduled_in_database(state.consumer)]

    Panel.data["scheduled"] = Panel.data["dump_schedule"] = scheduled


def _scheduled_in_database(consumer: Any) -> Iterator[dict[str, Any]]:
    """Yields the scheduled tasks of the worker's queues, in the format of `inspect scheduled`."""
    from celery.worker.request import Request

    from mqlite.integrations.celery.envelope import to_kombu

    transport = consumer.connection.transport
    if transport.driver_type != "mqlite" or consumer.task_consumer is None:
        return
    total_bytes = 0
    for queue in consumer.task_consumer.queues:
        mq = transport.database.mq
        page = mq.peek(queue.name, state="scheduled", max_messages=_MAX_TASKS_PER_QUEUE)
        if page.next_from_seq:  # there is another page
            _warn_incomplete(queue.name)
        for stored_message in page:
            total_bytes += len(stored_message.body)
            total_bytes += sum(map(len, stored_message.properties.values()))
            if total_bytes > _MAX_TOTAL_BYTES:
                _warn_incomplete(queue.name)
                return
            # The message is only displayed, so it needs no channel and no delivery tag.
            message = to_kombu(stored_message, channel=None, delivery_tag=0)
            message.accept = consumer.task_consumer.accept
            with suppress(Exception):  # the worker reports an invalid task when it is due
                request = Request(message, app=consumer.app, hostname=consumer.hostname)
                # 6 is the priority of a task in Celery's timer.
                yield {"eta": request.eta.isoformat(), "priority": 6, "request": request.info()}


def _warn_incomplete(queue: str) -> None:
    """Logs a warning, because Celery's reply is a plain list that cannot say that it is
    incomplete."""
    logging.getLogger("mqlite.celery").warning(
        "inspect scheduled omits some tasks of queue %r; 'mqlite peek --state scheduled' lists all",
        queue,
    )
