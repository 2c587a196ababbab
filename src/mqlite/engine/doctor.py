"""Checks the database's invariants, and repairs violations where possible.

Each rule maps the description of a problem to a query that finds the affected rows.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`.
"""

from __future__ import annotations

from typing import Final

from mqlite.engine import content
from mqlite.engine.admin import topics
from mqlite.engine.catalog import queue_exists_sql
from mqlite.engine.state import admission, failure_history, fifo, waits
from mqlite.engine.statements import Sql
from mqlite.engine.steps import CatalogChanged, OperationSteps, Statement, operation

_MAX_SHOWN: Final = 5
_LINE: Final = "(CASE WHEN q.ordering_mode = 'strict_fifo' THEN '' ELSE m.group_id END)"
"""SQL for the `line` that the message `m` in the queue `q` should have. That column names the
message's FIFO group, and is NULL for no group."""
_FIRST_OF_EACH_GROUP: Final = """
    (SELECT min(seq) FROM mqlite_messages WHERE line IS NOT NULL GROUP BY queue_id, line)
"""
_WITHOUT_QUEUE: Final = f"NOT {queue_exists_sql('s')}"
_WITHOUT_TOPIC: Final = "NOT EXISTS (SELECT 1 FROM mqlite_topics AS t WHERE t.name = s.topic)"
_UNUSED_TOPIC: Final = """lasting = 0
    AND NOT EXISTS (SELECT 1 FROM mqlite_subscriptions AS s WHERE s.topic = mqlite_topics.name)"""
"""The SQL condition that a topic should be gone. Only a `lasting` topic, such as one that was
created explicitly, may exist without subscriptions."""
_STILL_LIVE: Final = "seq IN (SELECT m.seq FROM mqlite_messages AS m WHERE m.seq = f.seq)"
_LOCKED_WITHOUT_LEASE: Final = "state = 'locked' AND (lock_token IS NULL OR locked_until = 0)"
_UNLOCKED_WITH_LEASE: Final = "state <> 'locked' AND (lock_token IS NOT NULL OR locked_until <> 0)"
_STRANDED: Final = """phase = 'limited'
    AND NOT EXISTS (SELECT 1 FROM mqlite_slots AS s WHERE s.limit_key = j.limit_key)"""
"""The SQL condition that a job waits for a slot, although no slot of its limit key is in use. A
slot is one job's share of a concurrency or rate limit."""

# `head` is 1 for the first message of each FIFO group and for every ungrouped message; only those
# can be delivered. A payload is a separate row for a body and properties that are large or shared.
_RULES_OF_MESSAGES: Final = {
    "a FIFO group has no head, or more than one": """
        SELECT queue_id, line FROM mqlite_messages WHERE line IS NOT NULL
         GROUP BY queue_id, line HAVING sum(head) <> 1""",
    "the head of a FIFO group is not its first message": """
        SELECT queue_id, line FROM mqlite_messages WHERE line IS NOT NULL
         GROUP BY queue_id, line HAVING min(CASE WHEN head = 1 THEN seq END) <> min(seq)""",
    "an ungrouped message is not its own head": """
        SELECT seq FROM mqlite_messages WHERE line IS NULL AND head <> 1""",
    "a dead letter is in a FIFO group": """
        SELECT seq FROM mqlite_messages WHERE state = 'dead_lettered' AND line IS NOT NULL""",
    "a message is in the wrong FIFO group": f"""
        SELECT m.seq FROM mqlite_messages AS m JOIN mqlite_queues AS q ON q.id = m.queue_id
         WHERE m.state <> 'dead_lettered' AND m.line IS NOT {_LINE}""",
    "a locked message has no token or deadline": f"""
        SELECT seq FROM mqlite_messages WHERE {_LOCKED_WITHOUT_LEASE}""",
    "an unlocked message has a token or deadline": f"""
        SELECT seq FROM mqlite_messages WHERE {_UNLOCKED_WITH_LEASE}""",
    "a message has no queue": """
        SELECT seq FROM mqlite_messages AS m
         WHERE NOT EXISTS (SELECT 1 FROM mqlite_queues AS q WHERE q.id = m.queue_id)""",
    "a payload is missing": """
        SELECT seq FROM mqlite_messages AS m WHERE payload_id IS NOT NULL
           AND NOT EXISTS (SELECT 1 FROM mqlite_payloads AS p WHERE p.id = m.payload_id)""",
    "a payload belongs to no message": f"""
        SELECT id FROM mqlite_payloads WHERE {content.IS_UNREFERENCED_SQL}""",
}
_RULES_OF_TOPICS: Final = {
    "a finished delivery is still in its queue": f"""
        SELECT seq FROM mqlite_finished AS f WHERE {_STILL_LIVE}""",
    # A payload has a fingerprint if it was published with an idempotency key. The message's id must
    # then be a UUID, which has 36 characters.
    "a message published with a key cannot be found by its id": """
        SELECT m.seq FROM mqlite_payloads AS p JOIN mqlite_messages AS m ON m.payload_id = p.id
         WHERE p.fingerprint IS NOT NULL AND length(m.message_id) <> 36""",
    "a subscription has no queue": f"""
        SELECT topic, name FROM mqlite_subscriptions AS s WHERE {_WITHOUT_QUEUE}""",
    "a subscription has no topic": f"""
        SELECT topic, name FROM mqlite_subscriptions AS s WHERE {_WITHOUT_TOPIC}""",
    "an implicitly created topic has no subscription": f"""
        SELECT name FROM mqlite_topics WHERE {_UNUSED_TOPIC}""",
    "a topic has the name of a queue": """
        SELECT name FROM mqlite_topics
         WHERE name IN (SELECT name FROM mqlite_queues WHERE deleted_at IS NULL)""",
}
_RULES_OF_JOBS: Final = {
    "a failure belongs to no message": f"""
        SELECT id FROM mqlite_failures WHERE {failure_history.IS_ORPHANED_SQL}""",
    "a message has lost its job": """
        SELECT seq FROM mqlite_messages AS m WHERE job_id <> '' AND NOT EXISTS (
            SELECT 1 FROM mqlite_jobs AS j WHERE j.seq = m.seq AND j.job_id = m.job_id)""",
    "a job is not in the state of its message": """
        SELECT j.job_id FROM mqlite_jobs AS j
          LEFT JOIN mqlite_messages AS m ON m.seq = j.seq AND m.job_id = j.job_id
         WHERE j.phase || ' ' || coalesce(m.state, 'gone') NOT IN (
            'open active', 'open locked', 'open scheduled', 'open deferred', 'blocked deferred',
            'limited deferred', 'limited active',
            'failed dead_lettered', 'failed gone', 'completed gone', 'canceled gone')""",
    # `waiting_for` must equal the number of unfinished (`forget_at = 0`) predecessors. A dependency
    # names a predecessor if its `place` column is 0 or more, and a child job otherwise.
    "a job's pending dependencies do not match its predecessors": """
        SELECT job_id FROM mqlite_jobs AS j
         WHERE forget_at = 0 AND waiting_for > 0 AND waiting_for <> (
            SELECT count(*) FROM mqlite_dependencies AS d JOIN mqlite_jobs AS a ON a.job_id = d.after_id
             WHERE d.job_id = j.job_id AND d.place >= 0 AND a.forget_at = 0)""",
    "a slot is held by a job that is neither queued nor running": """
        SELECT id FROM mqlite_slots AS s WHERE seq IS NOT NULL AND free_at IS NULL AND NOT EXISTS (
            SELECT 1 FROM mqlite_jobs AS j JOIN mqlite_messages AS m ON m.seq = j.seq
             WHERE j.seq = s.seq AND j.phase = 'open' AND m.state <> 'scheduled')""",
    "a job waits for a slot, and none is taken": f"""
        SELECT job_id FROM mqlite_jobs AS j WHERE {_STRANDED}""",
}
_RULES_OF_CHECKPOINTS: Final = {
    "a checkpoint belongs to no job": """
        SELECT id FROM mqlite_checkpoints AS c
         WHERE NOT EXISTS (SELECT 1 FROM mqlite_jobs AS j WHERE j.job_id = c.job_id)""",
    "a job is blocked, and has nothing to wait for": f"""
        SELECT j.job_id FROM mqlite_jobs AS j LEFT JOIN mqlite_checkpoints AS c ON c.id = j.parked_in
         WHERE j.phase = 'blocked' AND j.waiting_for = 0 AND (c.id IS NULL OR {waits.WAIT_IS_OVER_SQL})""",
}
_RULES_BY_TABLE: Final = {
    "mqlite_messages": _RULES_OF_MESSAGES,
    "mqlite_failures": _RULES_OF_TOPICS,
    "mqlite_jobs": _RULES_OF_JOBS,
    "mqlite_checkpoints": _RULES_OF_CHECKPOINTS,
}
"""The groups of rules. Each key is a table whose presence shows that the database's schema is new
enough for that group; `examine` skips the group if the table is missing."""
CHECKS: Final = {
    description: Sql.no_lock(f"{sql} LIMIT {_MAX_SHOWN + 1}")
    for rules in _RULES_BY_TABLE.values()
    for description, sql in rules.items()
}
"""The query for each problem. It reads one row more than is shown, to detect that there are
more."""
_REPAIRED_BY_FOLLOW_UPS: Final = (
    "a FIFO group has no head, or more than one",
    "a job's pending dependencies do not match its predecessors",
    "a job waits for a slot, and none is taken",
    *_RULES_OF_CHECKPOINTS,
)
"""The problems that are normal for as long as a follow-up is pending. A follow-up is work that a
transaction records, to be run after its commit; see `state/follow_ups.py`."""
CHECKS_UNLESS_FOLLOW_UPS_PENDING: Final = {
    description: Sql.no_lock(f"""
        SELECT * FROM ({CHECKS[description].text}) AS found
         WHERE NOT EXISTS (SELECT 1 FROM mqlite_follow_ups)""")
    for description in _REPAIRED_BY_FOLLOW_UPS
}
"""Variants of those checks that report nothing while any follow-up is pending."""
SELECT_TABLE_EXISTS: Final = Sql.no_lock(
    "SELECT 1 FROM sqlite_master WHERE name = ?", postgres="SELECT $1::text"
)
"""Returns a row if the table exists. The PostgreSQL version always returns one."""
# The repairs run in this order: they rebuild the FIFO groups, fix leases, and delete unused rows.
# No repair deletes a live message, even if its queue or payload is missing.
REPAIRS: Final = (
    Sql.exclusive(
        "UPDATE mqlite_messages SET line = NULL, head = 1 WHERE state = 'dead_lettered'"
        " AND line IS NOT NULL"
    ),
    Sql.exclusive(f"""UPDATE mqlite_messages AS m SET line = {_LINE}, head = 0 FROM mqlite_queues AS q
         WHERE q.id = m.queue_id AND m.state <> 'dead_lettered' AND m.line IS NOT {_LINE}"""),
    Sql.exclusive("UPDATE mqlite_messages SET head = 1 WHERE line IS NULL AND head <> 1"),
    Sql.exclusive(f"""UPDATE mqlite_messages SET head = 0
         WHERE line IS NOT NULL AND head = 1 AND seq NOT IN {_FIRST_OF_EACH_GROUP}"""),
    Sql.exclusive(
        f"UPDATE mqlite_messages SET head = 1 WHERE head = 0 AND seq IN {_FIRST_OF_EACH_GROUP}"
    ),
    Sql.exclusive(f"""UPDATE mqlite_messages SET state = 'active', lock_token = NULL, locked_until = 0
         WHERE {_LOCKED_WITHOUT_LEASE}"""),
    Sql.exclusive(
        f"UPDATE mqlite_messages SET lock_token = NULL, locked_until = 0 WHERE {_UNLOCKED_WITH_LEASE}"
    ),
    Sql.exclusive(f"DELETE FROM mqlite_finished AS f WHERE {_STILL_LIVE}"),
    Sql.exclusive(f"DELETE FROM mqlite_payloads WHERE {content.IS_UNREFERENCED_SQL}"),
    Sql.exclusive(f"DELETE FROM mqlite_failures WHERE {failure_history.IS_ORPHANED_SQL}"),
    Sql.exclusive(f"""DELETE FROM mqlite_subscriptions AS s WHERE {_WITHOUT_QUEUE} AND NOT EXISTS (
        SELECT 1 FROM mqlite_messages AS m WHERE m.queue_id = s.queue_id)"""),
    Sql.exclusive(f"DELETE FROM mqlite_topics WHERE {_UNUSED_TOPIC}"),
)
SELECT_TOPICLESS: Final = Sql.no_lock(f"""
    SELECT DISTINCT topic FROM mqlite_subscriptions AS s WHERE {_WITHOUT_TOPIC}
""")
SELECT_STRANDED_LIMIT_KEYS: Final = Sql.no_lock(
    f"SELECT DISTINCT limit_key FROM mqlite_jobs AS j WHERE {_STRANDED}"
)
SELECT_TOPICS: Final = Sql.no_lock("SELECT name FROM mqlite_topics")
SELECT_QUEUE_IDS: Final = Sql.no_lock("SELECT id FROM mqlite_queues WHERE deleted_at IS NULL")


@operation(read_only=True)
def examine() -> OperationSteps[list[str]]:
    """Returns one line of text for each violated rule; an empty list means that the database is
    consistent."""
    problems: list[str] = []
    has_follow_ups = yield Statement(SELECT_TABLE_EXISTS, ("mqlite_follow_ups",))
    checks = CHECKS | CHECKS_UNLESS_FOLLOW_UPS_PENDING if has_follow_ups else CHECKS
    for table, rules in _RULES_BY_TABLE.items():
        if rules is _RULES_OF_MESSAGES or (yield Statement(SELECT_TABLE_EXISTS, (table,))):
            for problem in rules:
                if rows := (yield Statement(checks[problem])):
                    suffix = ", and more" if len(rows) > _MAX_SHOWN else ""
                    problems.append(f"{problem}: {', '.join(map(str, rows[:_MAX_SHOWN]))}{suffix}")
    return problems


@operation()
def repair() -> OperationSteps[None]:
    """Repairs every violation that can be repaired without losing a message. Problems that
    `examine` still reports afterwards cannot be repaired automatically."""
    for (topic,) in (yield Statement(SELECT_TOPICS)):
        # The repairs may change any topic, so remove each one from the store's cache.
        yield CatalogChanged(topic)
    for sql in REPAIRS:
        yield Statement(sql)
    for (topic,) in (yield Statement(SELECT_TOPICLESS)):
        yield from topics.ensure_topic(topic, lasting=False)
    stranded = yield Statement(SELECT_STRANDED_LIMIT_KEYS)
    # Give the free slots to the jobs that wait for them.
    yield from admission.assign_slots(limit_key for (limit_key,) in stranded)
    for (queue_id,) in (yield Statement(SELECT_QUEUE_IDS)):
        yield from fifo.wake_receivers(queue_id)
