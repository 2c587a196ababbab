"""What the engine asks in other words, or behind a lock, because others write at the same time.

The key is the engine's constant: a statement that is renamed there is an import error here.
Everything else is translated by rules. The locks, and why they are enough, are described in
docs/architecture.md, "Several brokers".
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from mqlite.engine import (
    activation,
    attempts,
    columns,
    deadletters,
    dedup,
    deliveries,
    doctor,
    expiry,
    finished,
    history,
    janitor,
    job_enqueueing,
    job_limits,
    job_tracking,
    jobs,
    leases,
    leaving,
    lines,
    publishing,
    queues,
    receipts,
    receive,
    restoring,
    retention,
    runs,
    schedules,
    send,
    settle,
    settle_batch,
    sizes,
)
from mqlite.stores.postgres import translation

_READY: Final = """
    queue_id = $3 AND state = 'active' AND head = 1 AND (expires_at = 0 OR expires_at > $4)
    AND EXISTS (SELECT 1 FROM mqlite_queues WHERE id = $3 AND paused = 0 AND deleted_at IS NULL)
    AND NOT EXISTS (
        SELECT 1 FROM mqlite_subscriptions AS s JOIN mqlite_topics AS t ON t.name = s.topic
         WHERE s.queue_id = $3 AND t.paused = 1)
    ORDER BY priority DESC, sort_at, seq
"""
"""Whoever claims may not have heard of a pause yet."""
_LOCKED: Final = f"{columns.CLAIMED}, sort_at, visible_at"
_MORE: Final = """
    (SELECT count(*) FROM (
        SELECT 1 FROM mqlite_messages WHERE {queue} AND state = 'active' AND head = 1
         ORDER BY priority DESC, sort_at, seq LIMIT {limit} + 1) AS ready)
    > (SELECT count(*) FROM fit)
"""
"""Whether more were ready than this statement takes. The ORDER BY only makes the planner use the
index."""
_FIT: Final = """
    fit AS MATERIALIZED (
        SELECT place FROM (
            SELECT seq AS place, sum(size) OVER (ORDER BY priority DESC, sort_at, seq) - size AS before
              FROM next) AS summed
         WHERE before < {budget})
"""
_IS_FIT: Final = "seq = ANY (ARRAY(SELECT place FROM fit))"
"""A join might read the whole table: nobody can tell from a plan how few these are."""
CLAIM_ONE: Final = f"""
    WITH fit AS MATERIALIZED (
        SELECT seq AS place FROM mqlite_messages WHERE {_READY} LIMIT 1 FOR UPDATE SKIP LOCKED)
    UPDATE mqlite_messages
       SET state = 'locked', locked_until = $1, lock_token = $2, delivery_count = delivery_count + 1
     WHERE {_IS_FIT}
    RETURNING {_LOCKED}, {_MORE.format(queue="queue_id = $3", limit="1")}
"""
CLAIM: Final = f"""
    WITH next AS MATERIALIZED (
        SELECT seq, {sizes.SIZE} AS size, priority, sort_at FROM mqlite_messages
         WHERE {_READY} LIMIT $5 FOR UPDATE SKIP LOCKED),
    {_FIT.format(budget="$6")}
    UPDATE mqlite_messages
       SET state = 'locked', locked_until = $1, lock_token = $2 || lpad(to_hex(seq & 4294967295), 8, '0'),
           delivery_count = delivery_count + 1
     WHERE {_IS_FIT}
    RETURNING {_LOCKED}, {_MORE.format(queue="queue_id = $3", limit="$5")}
"""
TAKE: Final = f"""
    WITH next AS MATERIALIZED (
        SELECT seq, {receive.SIZE_OR_END} AS size, priority, sort_at FROM mqlite_messages AS this
         WHERE {_READY.replace("$3", "$1").replace("$4", "$2")} LIMIT $3 FOR UPDATE SKIP LOCKED),
    {_FIT.format(budget="$4")}
    DELETE FROM mqlite_messages WHERE {_IS_FIT}
    RETURNING {restoring.TAKEN}, {lines.REF}, {_MORE.format(queue="queue_id = $1", limit="$3")}
"""
PROMOTE: Final = """
    UPDATE mqlite_messages SET head = 1 WHERE seq = (
        SELECT seq FROM mqlite_messages WHERE head = 0 AND seq = (
            SELECT seq FROM mqlite_messages WHERE queue_id = $1 AND line = $2 ORDER BY seq LIMIT 1)
           FOR UPDATE NOWAIT)
    RETURNING state
"""
"""NOWAIT: we hold the line's lock, which whoever holds the message may be waiting for. If that
message is the head and leaves, its holder promotes the successor after us."""
SELECT_SEVERAL_TAKEN: Final = """
    SELECT place.name FROM jsonb_array_elements_text($1::text::jsonb) AS place (name)
     CROSS JOIN LATERAL (
        SELECT 1 FROM mqlite_messages WHERE queue_id = $2 AND line = place.name LIMIT 1) AS taken
"""
"""With EXISTS the server reads all messages where it expects many."""
PROMOTE_SEVERAL: Final = """
    WITH first AS MATERIALIZED (
        SELECT found.seq AS place FROM jsonb_array_elements_text($2::text::jsonb) AS left_by (name)
         CROSS JOIN LATERAL (
            SELECT seq FROM mqlite_messages WHERE queue_id = $1 AND line = left_by.name
             ORDER BY seq LIMIT 1) AS found),
    next AS MATERIALIZED (
        SELECT seq AS place FROM mqlite_messages
         WHERE head = 0 AND seq = ANY (ARRAY(SELECT place FROM first)) FOR UPDATE NOWAIT)
    UPDATE mqlite_messages SET head = 1 WHERE seq = ANY (ARRAY(SELECT place FROM next))
    RETURNING state
"""
DEMOTE: Final = """
    UPDATE mqlite_messages SET head = 0 WHERE seq = (
        SELECT seq FROM mqlite_messages AS m
         WHERE queue_id = $1 AND line = $2 AND head = 1 AND EXISTS (
            SELECT 1 FROM mqlite_messages AS before
             WHERE before.queue_id = $1 AND before.line = $2 AND before.seq < m.seq)
           FOR UPDATE NOWAIT)
"""
"""NOWAIT: we hold the line's lock, which whoever holds the head may be waiting for."""


COMPLETE: Final = f"""
    WITH gone AS (
        DELETE FROM mqlite_messages
         USING (SELECT key, value FROM jsonb_each($1::text::jsonb)
                 WHERE jsonb_typeof(value) = 'string') AS lease
         WHERE seq = key::bigint AND lock_token = value #>> '{{}}' AND queue_id = $2
           AND state || '' = 'locked' AND locked_until > $3 AND {settle.SIMPLE}
        RETURNING seq, convert_to(queue_id || ' ' || lock_token, 'UTF8') AS digest),
    noted AS (
        INSERT INTO mqlite_receipts (seq, digest, expires_at)
        SELECT seq, digest, $3 + {receipts.LIFETIME_MS} FROM gone {receipts.AGAIN})
    SELECT count(*) FROM gone
"""
"""Records them, too: between two statements somebody else could change the messages. The state is
compared in a way that no index knows, or all that is locked might be read."""
OWN: Final[dict[str, str]] = {
    settle_batch.RECORD: "SELECT 1",
    settle_batch.COMPLETE: COMPLETE,
    receive.CLAIM_ONE: CLAIM_ONE,
    receive.CLAIM: CLAIM,
    receive.TAKE: TAKE,
    lines.PROMOTE: PROMOTE,
    lines.SELECT_SEVERAL_TAKEN: SELECT_SEVERAL_TAKEN,
    lines.PROMOTE_SEVERAL: PROMOTE_SEVERAL,
    lines.DEMOTE: DEMOTE,
    doctor.SELECT_TABLE: "SELECT $1::text",
}
"""Texts of PostgreSQL's own, with numbered parameters."""

_LINE_IS_FREE: Final = """
    AND (line IS NULL OR pg_try_advisory_xact_lock(
        'mqlite_messages'::regclass::oid::int4,
        (hashtextextended(queue_id || E'\\n' || line, 0) & 1023)::int))
"""
SWEEPS: Final = frozenset(
    {leases.SELECT_EXPIRED, expiry.SELECT_EXPIRED, expiry.SELECT_EXPIRED_ACTIVE}
)
"""These take messages out of their lines, and leave out those that somebody changes."""
PASSING: Final = SWEEPS | {
    activation.SELECT_DUE,
    retention.SELECT_DEAD_UP_TO,
    deadletters.SELECT_DEAD,
    janitor.SELECT_DEDUP,
    janitor.SELECT_RECEIPTS,
    janitor.SELECT_ATTEMPTS,
    finished.SELECT_OF_QUEUE,
    jobs.SELECT_OLD,
}
"""These get FOR UPDATE SKIP LOCKED."""
WAITING: Final = frozenset(
    {
        receive.SELECT_DEFERRED,
        settle.SELECT_HELD,
        settle_batch.SELECT_HELD,
        deliveries.SELECT_LIVE,
        deliveries.SELECT_LIVE_BY_SEQ,
        deliveries.SELECT_HELD,
        deadletters.SELECT_THESE_DEAD,
        send.SELECT_CANCELABLE,
        activation.SELECT_THESE_SCHEDULED,
        schedules.SELECT_SCHEDULE,
        jobs.SELECT_MESSAGES,
        job_enqueueing.SELECT_UNSTARTED,
        job_tracking.SELECT_UNFINISHED,
    }
)
"""These get FOR UPDATE."""
FOLLOWERS: Final = jobs.SELECT_MESSAGES
"""Locks messages in the order of their numbers. All jobs of a group come to wait here."""
UNFLUSHED: Final = "set_config('synchronous_commit', 'off', true) = 'off'"
"""An always true condition whose side effect is that the commit does not wait for the disk."""
LEASING: Final = frozenset(
    {
        receive.CLAIM_ONE,
        receive.CLAIM,
        receive.LOCK,
        settle.RENEW,
        settle_batch.RENEW,
        deliveries.EXTEND,
    }
)
"""What the server may forget when it crashes: a lease, and the message is delivered again."""


def text(sql: str, *, single: bool = False) -> str:
    """A statement of the engine in PostgreSQL's words. In the transaction of a `single` operation
    the commit of a lease does not wait for the disk."""
    found = translation.statement(OWN.get(sql, sql))
    if sql in SWEEPS:
        found = found.replace("ORDER BY", f"{_LINE_IS_FREE} ORDER BY")
    if sql in PASSING:
        found += " FOR UPDATE SKIP LOCKED"
    if sql in WAITING:
        found += " FOR UPDATE"
    if single and sql in LEASING:
        found = found.replace("RETURNING", f"AND {UNFLUSHED} RETURNING", 1)
    return found


def briefly(sql: str) -> str:
    """The statement, which does not wait long for what others hold."""
    brief = "(SELECT set_config('lock_timeout', '50', true)) = '50ms'"
    return sql.replace("WHERE", f"WHERE {brief} AND", 1)


class Lock(NamedTuple):
    """Taken before a statement, by the values of these parameters (from 0), so that what the
    statement reads is newer than the lock; one for each text in the list that is parameter `each`.
    """

    parameters: tuple[int, ...]
    each: int | None = None

    def names(self, values: Sequence[Any]) -> list[str]:
        """What is locked."""
        name = "\n".join(str(values[index]) for index in self.parameters)
        if self.each is None:
            return [name]
        return [f"{name}\n{text}" for text in json.loads(values[self.each])]


LOCKS: Final[dict[str, Lock]] = {
    lines.SELECT_TAKEN: Lock((0, 1)),
    lines.SELECT_SEVERAL_TAKEN: Lock((1,), each=0),
    lines.PROMOTE: Lock((0, 1)),
    lines.PROMOTE_SEVERAL: Lock((0,), each=1),
    lines.DEMOTE: Lock((0, 1)),
    dedup.SELECT_KNOWN: Lock((0, 1)),
    dedup.SELECT_SEVERAL_KNOWN: Lock((0,), each=1),
    publishing.SELECT_KNOWN: Lock((0,)),
    attempts.SELECT_ATTEMPT: Lock((0, 1)),
    job_enqueueing.SELECT_HOLDER: Lock((0, 1)),
    job_limits.DELETE_FREE: Lock((0,)),
}

ALONE: Final = frozenset(
    {queues.MARK_DELETED, *lines.TO_STRICT, *lines.FROM_STRICT, *doctor.REPAIRS}
)
"""These need the exclusive lock of `fence`: they wait for all other transactions that write."""
DIAGNOSTICS: Final = frozenset(
    {
        leaving.DEAD_LETTER,
        history.INSERT_FAILURE,
        finished.RETAIN,
        jobs.RETRY,
        jobs.END,
        job_tracking.REPORT,
        runs.RECORD,
    }
)
"""These store errors, reasons and notes. A character that the database's encoding lacks is escaped
in them, because a settlement must not fail for its explanation."""
