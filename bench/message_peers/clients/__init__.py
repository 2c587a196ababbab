"""A `Client` for each side, with these coroutines:

- `connect(url, stack)`, and `create(route)` for the topic and its queues;
- `send(route, event)` and `send_batch(route, events)`, which return when the server has confirmed;
- `batches(route, queue, record)` and `typed(route, queue, record)`, which record each message's
  number, and `singly(route, queue, handle)`, which awaits a handler. They run until canceled;
- `unacknowledged(route)`, which counts the messages that the server would still deliver;
- optionally `create_system(route)`, `publish(route, events)` and `subscriber(route, queue, record)`,
  for the event system. Its subscribers are billing, mail and analytics.
"""

from __future__ import annotations

import time
from typing import NamedTuple

from msgspec.json import encode

BATCH, BODY_BYTES = 100, 200
PREFETCH = 500
"""How many messages RabbitMQ may push ahead. A receiver of mqlite holds up to 512."""
_BARE_BYTES = len(encode({"number": "", "sent_ns": "", "pad": ""})) - 4


class Route(NamedTuple):
    name: str
    subscribers: int = 1
    groups: int = 0
    pushed: bool = False
    """Whether the consumer waits for the server to announce messages, instead of fetching them."""

    @property
    def queues(self) -> list[str]:
        if self.subscribers == 1:
            return [self.name]
        return [f"{self.name}_{number}" for number in range(self.subscribers)]

    def group(self, event: dict) -> str:
        return str(event["number"] % self.groups) if self.groups else ""

    def partitions(self, queue: str) -> dict[str, str]:
        """The name of each group's own queue or consumer, for servers that have no groups."""
        return {str(n): f"{queue}_{n}" for n in range(self.groups)} or {"": queue}


def event(number: int) -> dict:
    now = time.monotonic_ns()
    pad = "x" * (BODY_BYTES - _BARE_BYTES - len(f"{number}{now}"))
    return {"number": number, "sent_ns": now, "pad": pad}
