"""Lets a test see the arguments with which a task was enqueued."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, NamedTuple

from mqlite.embedded import Embedded
from mqlite.errors import NotFound
from mqlite.tasks.app import App
from mqlite.tasks.task import Task
from mqlite.types.limits import MAX_PEEK_MESSAGES


class _TaskMessage(NamedTuple):
    task_name: str
    body: bytes
    properties: dict[str, str]


class TaskCallHistory:
    """Reads the arguments from the jobs' messages. A message is deleted when its job completes, so
    this class keeps a copy of each message whose task starts."""

    def __init__(self, app: App, mq: Embedded) -> None:
        self._app = app
        self._mq = mq
        self._started_messages: dict[int, _TaskMessage] = {}
        """The messages whose tasks have started, by sequence number."""

    def record_start(self, message: Any) -> None:
        self._started_messages[message.seq_number] = _TaskMessage(
            message.subject,
            message.body,
            {**message.properties},
        )

    def list_arguments(self, task: Task[..., Any, Any]) -> list[dict[str, Any]]:
        """Returns the arguments of each started or queued job of the task, by parameter name."""
        messages_by_seq = self._started_messages | self._peek_queued_messages(task.name)
        oldest_first = [messages_by_seq[seq_number] for seq_number in sorted(messages_by_seq)]
        return [
            task._arguments.decode_by_name(message.body, {**message.properties})
            for message in oldest_first
            if message.task_name == task.name
        ]

    def _peek_queued_messages(self, task_name: str) -> dict[int, _TaskMessage]:
        """Returns the task's messages in all of the app's queues, by sequence number."""
        messages = {}
        for queue in self._app.queues:
            from_seq = 0
            with suppress(NotFound):
                while True:
                    page = self._mq.peek(
                        queue, subject=task_name, from_seq=from_seq, max_messages=MAX_PEEK_MESSAGES
                    )
                    for message in page:
                        messages[message.seq_number] = _TaskMessage(
                            message.subject, message.body, message.properties
                        )
                    from_seq = page.next_from_seq
                    if not from_seq:
                        break
        return messages
