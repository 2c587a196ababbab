"""Publishes messages to the subscriptions of a topic.

Each subscription that matches a message gets a *delivery*: a copy of the message, with the same id,
in the subscription's queue. A message with an idempotency key is published only once, for as long
as any of its deliveries is stored.

The *terms* of a publication are its idempotency key and the time that the publisher requested. They
are stored with the body and properties in a *payload*, a separate row that the deliveries share. If
there is a key, the payload also has a *fingerprint*: a digest that tells a repeat of the message
from another message with the same key.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from functools import partial
from hashlib import blake2b
from operator import attrgetter
from types import MappingProxyType
from typing import Any, Final

import msgspec

from mqlite.durations import MAX_MS
from mqlite.engine import content
from mqlite.engine.catalog import Queue, Topic, queue_exists_sql, require_topic
from mqlite.engine.content import ContentColumns, encode_properties
from mqlite.engine.ids import message_id_for_idempotency_key
from mqlite.engine.messages import send
from mqlite.engine.messages.routing import Routes, compute_routes
from mqlite.engine.sizes import check_fan_out, check_text
from mqlite.engine.state import dedup
from mqlite.engine.statements import LockKeySpec, Sql
from mqlite.engine.steps import (
    GET_TIME,
    CountMessageEvent,
    GetQueueById,
    Insert,
    Operation,
    OperationSteps,
    Row,
    Statement,
)
from mqlite.errors import DedupConflict, InvalidArgument, NoSubscription
from mqlite.runtime.uuids import new_uuid
from mqlite.types.messages import TRACE_PROPERTIES, MessageData, OutMessage, Publication, Published

_PAYLOAD_OF: Final = f"""
      FROM {{table}} AS d CROSS JOIN mqlite_payloads AS p ON p.id = d.payload_id
     WHERE d.message_id = ?1 AND d.message_id <> '' AND p.fingerprint IS NOT NULL
       AND {queue_exists_sql("d")}
"""
SELECT_EARLIER_PUBLICATION: Final = Sql.with_advisory_lock(
    f"""
    SELECT p.id, p.fingerprint, p.scheduled_at {_PAYLOAD_OF.format(table="mqlite_messages")}
    UNION ALL
    SELECT p.id, p.fingerprint, p.scheduled_at {_PAYLOAD_OF.format(table="mqlite_finished")}
     LIMIT 1
    """,
    key=LockKeySpec((0,)),
)
"""Locks a message id, and finds the payload that was published with it under an idempotency key. A
consumer can forward the message under the same id with another payload, which has no fingerprint
and is ignored."""
COUNT_CONFLICT: Final = Sql.write("""
    UPDATE mqlite_payloads SET conflicts = coalesce(conflicts, 0) + 1 WHERE id = ?
""")
INSERT_PAYLOADS_PREFIX: Final = Sql.write("""
    INSERT INTO mqlite_payloads (
        body, properties, idempotency_key, fingerprint, scheduled_at, conflicts
    ) VALUES
""")
PAYLOAD_PLACEHOLDERS: Final = "(?, ?, ?, ?, ?, ?)"
"""The placeholders of one row for `INSERT_PAYLOADS_PREFIX`."""
PUBLISH_OPTIONS_JSON_SQL: Final = """
    coalesce((
        SELECT CAST(json_array(
                   p.idempotency_key, hex(p.fingerprint), p.scheduled_at, p.conflicts) AS TEXT)
          FROM mqlite_payloads AS p WHERE p.id = payload_id AND p.scheduled_at IS NOT NULL), '')
"""
"""SQL for a publication's key, fingerprint, time and conflict count as a JSON array, or '' if it
has no terms. `restore_content` reads the array."""
_terms_of: Final = attrgetter("idempotency_key", "delay_ms", "scheduled_at_ms")
_NO_TERMS: Final = _terms_of(Publication())
"""The result of `_terms_of` for a message with no idempotency key and no requested time."""
_encoder: Final = msgspec.json.Encoder(order="deterministic")


class PublishResults(list[Published]):
    """The result for each message. A message *conflicts* if its idempotency key was already used
    with different content; `conflicts` maps the index of each such message to its error."""

    conflicts: Mapping[int, DedupConflict] = MappingProxyType({})


def publish(
    topic: str,
    messages: Sequence[Publication],
    *,
    max_bytes: int | None,
    routes: Routes | None = None,
    all_or_none: bool = True,
    caller_waits: bool = True,
) -> Operation[PublishResults]:
    """Publishes to a topic in one transaction.

    - `routes`: the subscriptions that each message matches, if they were computed in advance.
    - `all_or_none`: a conflict of idempotency keys fails the whole call, and not only its own
      message.
    - `caller_waits`: if false, the publisher does not wait for the result, and so cannot be told of
      a conflict. Without `all_or_none`, the conflict is then counted on the earlier publication.

    Raises InvalidArgument, MessageTooLarge, NotFound, NoSubscription, GroupRequired, DedupConflict.
    """
    steps = partial(_publish, topic, messages, max_bytes, routes, all_or_none, caller_waits)
    return Operation("publish", steps, estimated_bytes=send.estimate_bytes(messages))


def compute_visible_at(message: Publication, now: int) -> int:
    """Returns when the message becomes visible: by default `now`, and possibly a time in the past.
    Raises InvalidArgument."""
    if message.scheduled_at_ms is not None:
        if message.delay_ms is not None:
            raise InvalidArgument("delay_ms and scheduled_at_ms are mutually exclusive")
        return message.scheduled_at_ms
    delay = message.delay_ms or 0
    if not 0 <= delay <= MAX_MS - now:
        raise InvalidArgument("delay_ms must not be negative, or end beyond what can be stored")
    return now + delay


def validate_and_assign_ids(
    topic: Topic,
    messages: Sequence[Publication],
    max_bytes: int | None,
    now: int,
    duplicate: bool | None = None,
) -> list[Published]:
    """Validates the messages without the database, and returns a provisional result for each. A
    publisher that does not wait for the write gets these results.

    A message without an id gets one, derived from its idempotency key if it has a key, so that
    equal keys give equal ids. `duplicate` is copied into each result; None means "not known yet".
    """
    send.check_messages(messages, max_bytes)
    if not topic.subscriptions:
        raise NoSubscription(f"topic {topic.name!r} has no subscription that would get the message")
    if not topic.has_filters:
        check_fan_out(len(messages) * len(topic.subscriptions))
    accepted: list[Published] = []
    for message in messages:
        if message.idempotency_key:
            check_text(message.idempotency_key, "idempotency_key")
        if not message.message_id:
            key = message.idempotency_key
            message.message_id = (
                message_id_for_idempotency_key(topic.uuid, key) if key else new_uuid(now)
            )
        due = now if _terms_of(message) == _NO_TERMS else compute_visible_at(message, now)
        accepted.append(Published(message.message_id, due, duplicate))
    return accepted


def _publish(
    name: str,
    messages: Sequence[Publication],
    max_bytes: int | None,
    routes: Routes | None,
    all_or_none: bool,
    caller_waits: bool,
) -> OperationSteps[PublishResults]:
    topic = yield from require_topic(name)
    now: int = yield GET_TIME
    results = PublishResults(
        validate_and_assign_ids(topic, messages, max_bytes, now, duplicate=False)
    )
    due_times = [each.scheduled_at_ms for each in results]
    queues = yield from _fast_path_queues(topic, messages)
    if queues:
        contents = yield from content.store_contents(messages, [len(queues)] * len(messages))
        for queue in queues:
            yield from send.insert_messages(queue, messages, contents, send.SendTimes(now, now, 0))
        return results
    new_indexes = yield from _screen(messages, results, all_or_none, caller_waits)
    if new_indexes:
        if routes is None or routes.topic != topic:
            routes = compute_routes(topic, messages, now, due_times)
        yield from _store(routes, messages, new_indexes, due_times, now)
    return results


def _fast_path_queues(topic: Topic, messages: Sequence[Publication]) -> OperationSteps[list[Queue]]:
    """Returns the backing queues if the fast path applies: no filter, terms or deduplication is
    involved, so every subscription gets every message immediately. Otherwise returns an empty
    list."""
    if topic.has_filters or set(map(_terms_of, messages)) != {_NO_TERMS}:
        return []
    queues: list[Queue] = []
    for subscription in topic.subscriptions:
        queue: Queue = yield GetQueueById(subscription.queue_id)
        if queue.config.dedup_window_ms:
            return []
        send.check_group_ids(queue, messages)
        queues.append(queue)
    return queues


def _screen(
    messages: Sequence[Publication], results: PublishResults, all_or_none: bool, caller_waits: bool
) -> OperationSteps[list[int]]:
    """Returns the indexes of the new messages, and records duplicates and conflicts in `results`.

    With `all_or_none`, it raises DedupConflict for a conflict with a stored message, and
    InvalidArgument for a conflict within the call.
    """
    new_indexes: list[int] = []
    conflicts: dict[int, DedupConflict] = {}
    # For each message id, the fingerprint and due time of the first new message that has it.
    first_in_call: dict[str, tuple[bytes, int]] = {}
    for index, message in enumerate(messages):
        if not message.idempotency_key:
            new_indexes.append(index)
            continue
        fingerprint = _fingerprint(message)
        if message.message_id in first_in_call:
            # An earlier message of this call has the same key.
            earlier_fingerprint, scheduled_at = first_in_call[message.message_id]
            if fingerprint != earlier_fingerprint and all_or_none:
                raise InvalidArgument(
                    f"messages[{index}].idempotency_key is also used by another message in this call"
                )
        else:
            stored = yield Statement(SELECT_EARLIER_PUBLICATION, (message.message_id,))
            if not stored:
                first_in_call[message.message_id] = fingerprint, results[index].scheduled_at_ms
                new_indexes.append(index)
                continue
            payload_id, earlier_fingerprint, scheduled_at = stored[0]
            if fingerprint != earlier_fingerprint:
                if all_or_none:
                    raise _conflict()
                if not caller_waits:
                    yield Statement(COUNT_CONFLICT, (payload_id,))
        # The key was used before. The message is a duplicate if it is the same as the earlier one,
        # and otherwise a conflict.
        if fingerprint == earlier_fingerprint:
            results[index] = Published(message.message_id, scheduled_at, True)
        else:
            conflicts[index] = _conflict()
    results.conflicts = conflicts
    return new_indexes


def _conflict() -> DedupConflict:
    return DedupConflict("the idempotency key was already used with another message")


def _fingerprint(message: Publication) -> bytes:
    """Returns the message's fingerprint. It ignores tracing properties, which differ between
    retries."""
    if not TRACE_PROPERTIES.isdisjoint(message.properties):
        without_tracing = {k: v for k, v in message.properties.items() if k not in TRACE_PROPERTIES}
        message = msgspec.structs.replace(message, properties=without_tracing)
    return blake2b(_encoder.encode(message), digest_size=16).digest()


def _store(
    routes: Routes,
    messages: Sequence[Publication],
    new_indexes: Sequence[int],
    due_times: list[int],
    now: int,
) -> OperationSteps[None]:
    """Inserts the deliveries of the new messages into the queues that `routes` selects, and reports
    filter errors. `due_times` has the time at which each message becomes visible."""
    new_set = set(new_indexes)
    delivery_counts = dict.fromkeys(new_indexes, 0)
    screened_by_queue: list[tuple[Queue, dedup.DedupResult]] = []
    for failure in routes.failures:
        yield failure
        yield CountMessageEvent(
            send.FILTER_FAILURE_EVENTS[failure.stage], failure.queue_id, failure.count
        )
    for subscription, accepted in routes.indexes_by_subscription:
        queue: Queue = yield GetQueueById(subscription.queue_id)
        indexes = [index for index in accepted if index in new_set]
        send.check_group_ids(queue, [messages[index] for index in indexes])
        screened = yield from dedup.find_duplicates(queue, messages, indexes, now)
        screened_by_queue.append((queue, screened))
        for index in screened.new_indexes:
            delivery_counts[index] += 1
    contents = yield from _store_contents(messages, delivery_counts, due_times)
    for queue, screened in screened_by_queue:
        seqs: dict[int, int] = {}
        # `send.insert_messages` takes one due time, so the messages are grouped by theirs.
        by_time: dict[int, list[int]] = {}
        for index in screened.new_indexes:
            by_time.setdefault(due_times[index], []).append(index)
        for at, same_time in by_time.items():
            times = send.SendTimes(now, at, 0)
            new_seqs = yield from send.insert_messages(
                queue,
                [messages[index] for index in same_time],
                [contents[index] for index in same_time],
                times,
            )
            seqs.update(zip(same_time, new_seqs, strict=True))
        yield from dedup.record_keys(queue, screened, seqs, now)


def _store_contents(
    messages: Sequence[Publication], delivery_counts: dict[int, int], due_times: list[int]
) -> OperationSteps[dict[int, ContentColumns]]:
    """Stores the content of the messages that have deliveries, and returns a `ContentColumns` for each by
    its index. A message with terms always gets a payload row, because only that row can hold the
    terms."""
    delivered = [index for index, number in delivery_counts.items() if number]
    without_terms = [index for index in delivered if _terms_of(messages[index]) == _NO_TERMS]
    stored = yield from content.store_contents(
        [messages[index] for index in without_terms],
        [delivery_counts[index] for index in without_terms],
    )
    contents = dict(zip(without_terms, stored, strict=True))
    if with_terms := [index for index in delivered if index not in contents]:
        rows: list[Row] = []
        for index in with_terms:
            message, key = messages[index], messages[index].idempotency_key or None
            rows.append(
                _payload_row(message, key, key and _fingerprint(message), due_times[index], None)
            )
        ids: list[int] = yield Insert(INSERT_PAYLOADS_PREFIX, PAYLOAD_PLACEHOLDERS, rows)
        # A `ContentColumns` is a payload id, properties and a body. The last two are empty here, because
        # the payload holds them.
        contents.update((index, (id_, "", b"")) for index, id_ in zip(with_terms, ids, strict=True))
    return contents


def _payload_row(message: OutMessage | MessageData, *terms: Any) -> Row:
    """Returns a row for `INSERT_PAYLOADS_PREFIX`. `terms` has the remaining columns: the idempotency key,
    the fingerprint, the due time and the number of conflicts."""
    return (message.body, encode_properties(message.properties), *terms)


def restore_content(message: MessageData, terms: str) -> OperationSteps[ContentColumns]:
    """Stores the content of a deleted message that is being restored. `terms` is the JSON array
    that `PUBLISH_OPTIONS_JSON_SQL` selected. If the message has an idempotency key and another delivery of it is still
    stored, this returns that delivery's payload instead."""
    key, fingerprint_hex, scheduled_at, conflicts = json.loads(terms)
    fingerprint = bytes.fromhex(fingerprint_hex) if fingerprint_hex else None
    earlier = yield Statement(SELECT_EARLIER_PUBLICATION, (message.message_id,))
    if earlier and earlier[0][1] == fingerprint:
        return earlier[0][0], "", b""
    row = _payload_row(message, key, fingerprint, scheduled_at, conflicts)
    [payload_id] = yield Insert(INSERT_PAYLOADS_PREFIX, PAYLOAD_PLACEHOLDERS, [row])
    return payload_id, "", b""
