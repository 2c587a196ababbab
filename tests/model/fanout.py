"""Actions: topics, what is published to them, and its deliveries."""

from __future__ import annotations

from typing import Any

import msgspec

from mqlite.engine.admin import topics
from mqlite.engine.messages import deliveries, delivery_status, publishing as engine
from mqlite.types.messages import Publication
from mqlite.types.queues import QueueConfig

from . import naming, publishing
from .acting import Acting
from .beside import fields, received
from .strategies import MAX_BYTES

KEEPING = {"retain_completed_ms": 20_000, "max_counts": "failures", "claim_order": "due_time"}
"""As the second contract makes its subscriptions."""


class Fanout(Acting):
    def rebuild(self, action: str, topic: str, name: str) -> None:
        settings = KEEPING | {"max_delivery_count": 2, "retry_initial_delay_ms": 700}
        subscribers = {name: QueueConfig(**settings)}
        real, model = {
            "create": (topics.create_topic(topic), (naming.create_topic, topic)),
            "found": (
                topics.create_with_subscribers(topic, subscribers),
                (naming.found_topic, topic, name, settings),
            ),
            "add": (
                topics.add_subscribers(topic, subscribers),
                (naming.add_subscriber, topic, name, settings),
            ),
            "discard": (
                topics.discard_subscription(topic, name),
                (naming.discard_subscription, topic, name),
            ),
            "delete": (
                topics.delete_topic(topic, discard_messages=True),
                (naming.delete_topic, topic),
            ),
        }[action]
        self._run(real, model, lambda _: None)

    def pause_topic(self, topic: str, paused: bool) -> None:
        self._run(
            topics.set_topic_paused(topic, paused),
            (naming.set_topic_paused, topic, paused),
            wakes_exactly=paused,
        )

    def _run(
        self,
        real: Any,
        model: Any,
        shown: Any = lambda answer: answer,
        *,
        wakes_exactly: bool = True,
    ) -> Any:
        """An operation of the engine beside a function of the model and its arguments."""
        function, *arguments = model
        return self.both(
            lambda: shown(self.mq.core.store.run(real)),
            lambda _: function(self.world, *arguments),
            wakes_exactly=wakes_exactly,
        )

    def publish(self, topic: str, drafts: list[dict[str, Any]], all_or_none: bool) -> None:
        assert self.beside is not None
        self.beside.check_topics()  # of their ids those of the messages are made
        drafts = [self._timed(draft) for draft in drafts]
        operation = engine.publish(
            topic,
            [_message(draft) for draft in drafts],
            max_bytes=MAX_BYTES,
            all_or_none=all_or_none,
            is_acknowledged=not all_or_none,
        )

        def real() -> Any:
            answers = self.mq.core.store.run(operation)
            told = [(each.message_id, each.scheduled_at_ms, each.duplicate) for each in answers]
            return told, sorted(answers.conflicts)

        def model(answer: Any) -> Any:
            ids = [each[0] for each in answer[0]] if isinstance(answer, tuple) else []
            return publishing.publish(self.world, topic, drafts, ids, all_or_none)

        self.both(real, model)

    def _timed(self, draft: dict[str, Any]) -> dict[str, Any]:
        kind, value = draft["when"] or (None, 0)
        return draft | {"when": (kind, self.world.now + value)} if kind == "at" else draft

    def deliver(self, topic: str, name: str, limit: int, lease: int) -> None:
        answer = self.both(
            lambda: [
                fields(message)
                for message in self.mq.core.store.run(deliveries.claim(topic, name, limit, lease))
            ],
            lambda answer: received(
                publishing.claim(self.world, topic, name, limit, lease, _tokens(answer)),
                self.world.now,
            ),
            wakes_exactly=False,
        )
        queue = self.world.subscriptions(topic).get(name)
        for message in answer or []:
            row = queue.row(message["seq_number"])
            self.delivered.append((topic, name, publishing.shown_id(row), message["lock_token"]))
            self.leases.append((queue.name, row.seq, row.token))

    def track(self, verb: str, pick: int, spoilt: bool, delay: int | None, error: str) -> None:
        """Something with a delivery that there was once."""
        if not self.delivered:
            return
        topic, name, message_id, token = self.delivered[-1 - pick % len(self.delivered)]
        held = (topic, name, message_id, "0" * 32 if spoilt else token)
        one = (topic, name, message_id)
        message = (topic, message_id)
        real, model, shown = {
            "acknowledge": (deliveries.acknowledge(*held), (publishing.acknowledge, *held), _same),
            "fail": (
                deliveries.fail(*held, delay, error),
                (publishing.give_back, *held, delay, error),
                _same,
            ),
            "snooze": (
                deliveries.snooze(*held, delay or 0),
                (_snooze, *held, delay or 0),
                _same,
            ),
            "extend": (
                deliveries.extend(*held, delay or 0),
                (publishing.extend, *held, delay or 0),
                _same,
            ),
            "cancel": (deliveries.cancel(*one, error), (publishing.cancel, *one, error), _same),
            "cancel_message": (
                delivery_status.cancel_message(*message, error),
                (publishing.cancel_message, *message, error),
                _statuses,
            ),
            "look": (
                delivery_status.get_message(*message),
                (publishing.get_message, *message),
                _told,
            ),
        }[verb]
        self._run(real, model, shown)

    def revive(self, topic: str, name: str, picks: list[int]) -> None:
        """Dead letters by the ids of their messages, some twice, some that are none."""
        queue = self.world.subscriptions(topic).get(name) if topic in self.world.topics else None
        rows = queue.of("dead_lettered", "active") if queue else []
        ids = [publishing.shown_id(rows[pick % len(rows)]) if rows else "?" for pick in picks]
        self._run(deliveries.redrive(topic, name, ids), (publishing.redrive, topic, name, ids))


def _message(draft: dict[str, Any]) -> Publication:
    kind, value = draft["when"] or (None, 0)
    return Publication(
        body=bytes(draft["body"]),
        group_id=draft["group"],
        priority=draft["priority"],
        idempotency_key=draft["key"],
        delay_ms=value if kind == "delay" else None,
        scheduled_at_ms=value if kind == "at" else None,
    )


def _snooze(world: Any, *arguments: Any) -> int | None:
    return publishing.give_back(world, *arguments, "", snooze=True)


def _same(answer: Any) -> Any:
    return answer


def _statuses(answer: Any) -> list[dict[str, Any]]:
    return [msgspec.structs.asdict(status) for status in answer]


def _told(answer: Any) -> dict[str, Any]:
    shown = msgspec.structs.asdict(answer)
    return shown | {
        "body": shown.pop("message").body,
        "deliveries": _statuses(answer.deliveries),
    }


def _tokens(answer: Any) -> list[str]:
    return [m.get("lock_token", "") for m in answer] if isinstance(answer, list) else []
