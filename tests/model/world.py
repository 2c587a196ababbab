"""What the naive model knows: plain rows in plain lists, and nothing of the engine's.

The words of the specification are the only source here. No lines, no heads, no indexes:
whoever wants to know something looks through all the rows.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from typing import Any

SETTINGS: dict[str, Any] = {
    "lock_duration_ms": 30_000,
    "max_delivery_count": 10,
    "default_ttl_ms": 0,
    "dead_letter_on_expire": True,
    "dedup_window_ms": 0,
    "ordering_mode": "standard",
    "dlq_max_age_ms": 0,
    "dlq_max_count": 0,
    "dlq_max_bytes": 0,
}
"""The settings of the Go program."""

EXTENSIONS: dict[str, Any] = {
    "retry_initial_delay_ms": 0,
    "retry_max_delay_ms": 0,
    "retry_multiplier": 2.0,
    "retry_jitter": 0.0,
    "max_counts": "deliveries",
    "retain_completed_ms": 0,
    "keep_leases": False,
    "claim_order": "sequence",
    "block_on_dead_letter": False,
}
"""Additional settings."""

KEY_RETAINED_MS = 24 * 3600 * 1000
"""For how long what was published under a key is kept where a queue retains nothing."""

LIVE = ("active", "locked", "deferred", "scheduled")
STATES = (*LIVE, "dead_lettered")


class Refused(Exception):
    """The model's answer is an error, of the class of this name."""


@dataclass(eq=False)
class Publication:
    """What a publisher asked for. It is `told` to whoever asks under a key or for another time."""

    asked: dict[str, Any]
    scheduled_at: int
    told: bool
    conflicts: int = 0


@dataclass(eq=False)
class Row:
    seq: int
    state: str
    enqueued_at: int
    first_due_at: int
    visible_at: int
    expires_at: int
    ttl_ms: int
    sort_at: int
    body: bytes
    priority: int = 0
    group: str = ""
    message_id: str = ""
    subject: str = ""
    correlation_id: str = ""
    reply_to: str = ""
    content_type: str = ""
    properties: dict[str, str] = field(default_factory=dict)
    locked_until: int = 0
    token: str = ""
    follows: bool = False
    """Whether it was locked together with an earlier message of its group."""
    remote: bool = False
    """Whether a client holds it, which outlives the owner of the file."""
    delivery_count: int = 0
    failure_count: int = 0
    reason: str = ""
    description: str = ""
    dead_since: int = 0
    blocks: bool = False
    """Whether it is a dead letter that later messages of its group wait for."""
    publication: Publication | None = None
    failures: list[tuple[int, int, int, str]] = field(default_factory=list)
    """Which failure, of which delivery, when, and why."""

    @property
    def size(self) -> int:
        """What it takes of a response."""
        texts = [self.group, self.message_id, self.subject, self.correlation_id, self.reply_to]
        texts += [self.content_type, self.reason, self.description]
        if self.properties:
            texts.append(json.dumps(self.properties, ensure_ascii=False, separators=(",", ":")))
        return len(self.body) + len("".join(texts).encode())

    def unlock(self, state: str) -> None:
        self.state, self.token, self.locked_until = state, "", 0

    def received(self) -> dict[str, Any]:
        """As receive reports it: never its state, visibility or expiry."""
        return {
            **self._content(),
            "lock_token": self.token,
            "locked_until_ms": self.locked_until,
        }

    def peeked(self) -> dict[str, Any]:
        """As peek reports it: never its lock token."""
        return {
            **self._content(),
            "state": self.state,
            "expires_at_ms": self.expires_at,
            "visible_at_ms": self.visible_at,
            "locked_until_ms": self.locked_until,
            "dead_letter_reason": self.reason,
            "dead_letter_description": self.description,
        }

    def _content(self) -> dict[str, Any]:
        return {
            "seq_number": self.seq,
            "enqueued_at_ms": self.enqueued_at,
            "delivery_count": self.delivery_count,
            "failure_count": self.failure_count,
            "priority": self.priority,
            "group_id": self.group,
            "message_id": self.message_id,
            "subject": self.subject,
            "correlation_id": self.correlation_id,
            "reply_to": self.reply_to,
            "content_type": self.content_type,
            "properties": self.properties,
            "body": self.body,
        }


@dataclass(eq=False)
class Finished:
    """A delivery that is done with, as its message was then."""

    row: Row
    outcome: str
    at: int
    reason: str


@dataclass(eq=False)
class Topic:
    """`lasting`: it stays without subscriptions."""

    lasting: bool = False
    paused: bool = False
    uuid: str = ""


@dataclass(eq=False)
class Queue:
    id: int
    name: str
    kind: str
    settings: dict[str, Any]
    paused: bool = False
    rows: list[Row] = field(default_factory=list)
    finished: dict[int, Finished] = field(default_factory=dict)
    """By sequence number."""

    def __getattr__(self, name: str) -> Any:
        try:
            return self.__dict__["settings"][name]
        except KeyError:
            raise AttributeError(name) from None

    def row(self, seq: int) -> Row | None:
        return next((row for row in self.rows if row.seq == seq), None)

    def everything(self) -> list[Row]:
        return [*self.rows, *(done.row for done in self.finished.values())]

    def of(self, *states: str) -> list[Row]:
        return [row for row in self.rows if row.state in states]

    def is_grouped(self, row: Row) -> bool:
        return self.ordering_mode == "strict_fifo" or bool(row.group)

    def waits_for_earlier(self, row: Row) -> bool:
        return row.follows and any(other.seq < row.seq for other in self.group_of(row))

    def group_of(self, row: Row) -> list[Row]:
        """The messages that are delivered in order with this one, with the blocking dead letters."""
        if not self.is_grouped(row) or (row.state == "dead_lettered" and not row.blocks):
            return []
        strict = self.ordering_mode == "strict_fifo"
        members = [
            other
            for other in self.rows
            if (strict or other.group == row.group) and (other.state in LIVE or other.blocks)
        ]
        return sorted(members, key=lambda other: other.seq)

    def blocker_of(self, row: Row) -> Row | None:
        """The dead letter at the front of the message's group."""
        return next((first for first in self.group_of(row)[:1] if first.blocks), None)

    def sort_at(self, visible_at: int) -> int:
        return visible_at if self.claim_order == "due_time" else 0


@dataclass
class World:
    """Everything there is. `max_bytes` bounds a body, `answer_bytes` a response,
    `max_failures` the history of a message, and `inherited` the dead letters of queues that have
    no bounds of their own."""

    now: int
    max_bytes: int
    answer_bytes: int
    max_failures: int
    inherited: dict[str, int]
    last_seq: int = 0
    last_queue: int = 0
    queues: dict[str, Queue] = field(default_factory=dict)
    topics: dict[str, Topic] = field(default_factory=dict)
    subscribed: dict[str, str] = field(default_factory=dict)
    """The topic of each subscription, by the name of its queue."""
    ruins: list[Row] = field(default_factory=list)
    """What deleted queues held, until it is swept."""
    dedup: dict[tuple[int, str], tuple[bytes, int, int]] = field(default_factory=dict)
    """Body, sequence number and time of the first send, by queue and key."""
    receipts: dict[tuple[Any, ...], int] = field(default_factory=dict)
    """When a settlement is forgotten, by the whole request."""
    attempts: dict[tuple[int, str], tuple[str, list[Any], int, int, bool]] = field(
        default_factory=dict
    )
    """Mode, answer and expiry of a receive, which one it was, and whether it was repeated, by
    queue and attempt id."""
    answers: int = 0
    """How many receives there were."""
    taken: dict[int, Row] = field(default_factory=dict)
    """What receive-and-delete took, by sequence number."""
    tokens: set[str] = field(default_factory=set)
    """Every token there ever was: none comes twice."""

    def queue(self, name: str) -> Queue:
        if not name:
            raise Refused("InvalidArgument")
        if name not in self.queues:
            raise Refused("NotFound")
        return self.queues[name]

    def subscriptions(self, topic: str) -> dict[str, Queue]:
        """The queues of a topic by what it calls its subscriptions, in this order."""
        found = {
            name.removeprefix(f"{topic}/"): self.queues[name]
            for name, owner in self.subscribed.items()
            if owner == topic
        }
        return dict(sorted(found.items()))

    def held_back(self, queue: Queue) -> bool:
        topic = self.subscribed.get(queue.name)
        return queue.paused or (topic is not None and self.topics[topic].paused)

    def everything(self) -> list[Row]:
        """Also what is finished, or of deleted queues."""
        return [*self.ruins, *(row for queue in self.queues.values() for row in queue.everything())]

    def moments(self) -> list[int]:
        """When something is due from now on."""
        rows = [row for queue in self.queues.values() for row in queue.rows]
        times = {
            time for row in rows for time in (row.locked_until, row.visible_at, row.expires_at)
        }
        times |= {*self.receipts.values(), *(made[2] for made in self.attempts.values())}
        times |= {
            done.at + (queue.retain_completed_ms or KEY_RETAINED_MS)
            for queue in self.queues.values()
            for done in queue.finished.values()
        }
        return sorted(time for time in times if time >= self.now)

    def take_seq(self) -> int:
        self.last_seq += 1
        return self.last_seq
