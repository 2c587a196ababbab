"""Builds the source of `mqlite_send`, a PostgreSQL function that sends one message.

With `mqlite_send`, a trigger or a program in any language can send a message in its own
transaction. The function does what `engine/messages/send.py` does for one message. The sender names
either a queue or a *topic*. A topic copies the message to the queue of each of its subscriptions.
The function refuses a topic that has filters, because running a filter requires Python.

Each phase of the function is a PL/pgSQL fragment below. The fragments are in the order in which
they run, and `SEND_BYTES_SOURCE` joins them.
"""

from __future__ import annotations

import re
from typing import Final

from mqlite.engine import content, names
from mqlite.engine.messages import insertion
from mqlite.engine.state import dedup, fifo, follow_ups
from mqlite.engine.statements import LockKind, Sql
from mqlite.stores.postgres import settings, statements
from mqlite.stores.postgres.locking import catalog_lock, key_locks
from mqlite.stores.postgres.notifications.channels import (
    FOLLOW_UP_WAKE_CODE,
    NOTIFY_ENABLED_CONDITION,
)
from mqlite.types.limits import (
    DEFAULT_MAX_MESSAGE_BYTES,
    MAX_PRIORITY,
    MAX_PROPERTIES,
    MAX_PROPERTIES_BYTES,
    MAX_TEXT_BYTES,
)
from mqlite.types.messages import MESSAGE_TEXT_FIELDS

OPTIONAL_ARGUMENTS: Final = {
    "group_id": "text DEFAULT ''",
    "message_id": "text DEFAULT ''",
    "priority": "integer DEFAULT 0",
    "properties": "jsonb DEFAULT '{}'",
    "correlation_id": "text DEFAULT ''",
    "reply_to": "text DEFAULT ''",
    "content_type": "text DEFAULT ''",
    "subject": "text DEFAULT ''",
    "at": "timestamptz DEFAULT NULL",
    "ttl": "interval DEFAULT NULL",
}
"""The declarations of the arguments that follow `queue` and `body`. A NULL counts as omitted,
because a trigger may pass on the value of a nullable column."""
CHANNEL_PLACEHOLDER: Final = "CHANNEL"
"""Stands in the source for the name of the NOTIFY channel. The real name depends on the schema, and
is filled in when the function is installed."""


def _inline_parameters(sql: Sql, **expressions: str) -> str:
    """Makes a statement of `mqlite.engine` usable in the function, so that both share the same SQL.

    The statement is translated to PostgreSQL's dialect, and its parameters are replaced with the
    `expressions`, in order. The keywords are only labels for the reader. For example,
    `queue_id="target.id"` turns `id = ?` into `id = target.id`.
    """
    translated = statements.translate_with_locks(sql)
    in_order = [*expressions.values()]
    parameter_pattern = r"\$(\d+)(::text\[\])?"  # such as `$1` or `$1::text[]`
    return re.sub(parameter_pattern, lambda match: in_order[int(match[1]) - 1], translated)


def _as_perform(select: str) -> str:
    """Replaces SELECT with PERFORM, which PL/pgSQL requires if a query's rows are discarded."""
    return select.strip().replace("SELECT", "PERFORM", 1)


def _key_locking_sql(kind: LockKind, key_expression: str) -> str:
    """Returns SQL that locks one key of the queue, so that sends with the same key take turns.

    The key is a FIFO group or a deduplication key, as `kind` says. In the SQL, the variable
    `target` holds the queue's row. The locks are the same as those of a send from Python in an
    application's transaction.
    """
    key = f"target.id || E'\\n' || {key_expression}"
    keys_by_lock_type = {
        # An advisory lock that keeps out processes of mqlite 0.2 during an upgrade.
        "legacy_locks": f"ARRAY[{key}]",
        # None of these: they also block unrelated keys, and the sender's transaction may be long.
        "engine_locks": "ARRAY[]::text[]",
        # The main lock, on a row of `mqlite_locks`. It blocks only this key.
        "row_locks": f"ARRAY['{key_locks.row_lock_key(kind, '')}' || {key}]",
    }
    lock_rows = _inline_parameters(Sql.no_lock(key_locks.LOCK_ROWS), **keys_by_lock_type).strip()
    lock_advisory = _inline_parameters(Sql.no_lock(key_locks.LOCK_ADVISORY), **keys_by_lock_type)
    return f"{lock_rows}; {_as_perform(lock_advisory)}"


# The function's variables. Times are in epoch milliseconds.
#
#   target        the queue's row in `mqlite_queues`
#   subscription  the current subscription, while sending to a topic
#   known         the record of an earlier send with the same deduplication key
#   sent_at       the current time
#   due           the time for which the message is scheduled, or 0 if it is not scheduled
#   visible       the time from which the message can be received
#   life          the message's time to live, or 0 for no limit
#   described     the message's properties as JSON text
#   digest        the hash of the body
#   identity      the deduplication key: the message id, or `digest` if the message has no id.
#                 An id that is too long for the index is replaced by its hash.
#   place         the name of the message's FIFO group, or NULL if the message is in no group.
#                 The messages of a FIFO group are delivered one at a time, in order.
#   first         0 if the message must wait for an earlier message of its group, and otherwise 1
#   payload       the id of the separate row that holds a large body
#   number        the message's sequence number, which the function returns
_DECLARATIONS: Final = f"""
#variable_conflict use_column
DECLARE
    target record;
    subscription record;
    known record;
    sent_at bigint := floor(extract(epoch FROM clock_timestamp()) * 1000);
    due bigint := coalesce(floor(extract(epoch FROM at) * 1000), 0);
    visible bigint := greatest(due, sent_at);
    life bigint := coalesce(floor(extract(epoch FROM ttl) * 1000), 0);
    described text := coalesce(nullif(properties, '{{}}')::text, '');
    digest bytea := sha256(body);
    identity text := CASE
        WHEN coalesce(message_id, '') = '' THEN encode(digest, 'hex')
        WHEN length(convert_to(message_id, 'UTF8'), 'UTF8') <= {names.MAX_INDEXED_CHARS} THEN message_id
        ELSE 'sha256:' || encode(sha256(convert_to(message_id, 'UTF8')), 'hex') END;
    place text;
    first bigint := 1;
    payload bigint;
    number bigint := 0;"""

_TEXT_ARGUMENT_LIST: Final = ", ".join(
    name for name, declaration in OPTIONAL_ARGUMENTS.items() if declaration.startswith("text")
)
_TEXT_LIMIT_CHECKS: Final = "".join(
    f"""ELSIF octet_length({name}) > {MAX_TEXT_BYTES} THEN
        RAISE '{name} is over the limit of {MAX_TEXT_BYTES} bytes' USING ERRCODE = 'program_limit_exceeded';
    """
    for name in MESSAGE_TEXT_FIELDS
)
_VALIDATE_ARGUMENTS: Final = f"""
    IF NOT {settings.IS_READ_COMMITTED_SQL} THEN
        RAISE 'mqlite_send works in READ COMMITTED only, and this transaction is %',
            upper(current_setting('transaction_isolation')) USING ERRCODE = 'feature_not_supported';
    ELSIF body IS NULL THEN
        RAISE 'body must not be NULL' USING ERRCODE = 'null_value_not_allowed';
    ELSIF length(body) > {DEFAULT_MAX_MESSAGE_BYTES} THEN
        RAISE 'body is % bytes, the limit is {DEFAULT_MAX_MESSAGE_BYTES} bytes', length(body)
            USING ERRCODE = 'program_limit_exceeded';
    ELSIF abs(priority) > {MAX_PRIORITY} THEN
        RAISE 'priority must be -{MAX_PRIORITY} to {MAX_PRIORITY}' USING ERRCODE = 'invalid_parameter_value';
    ELSIF jsonb_typeof(properties) <> 'object' OR properties @? 'strict $.* ? (@.type() != "string")' THEN
        RAISE 'properties must be an object of texts' USING ERRCODE = 'invalid_parameter_value';
    ELSIF octet_length(described) > {MAX_PROPERTIES_BYTES}
       OR (SELECT count(*) FROM jsonb_object_keys(properties)) > {MAX_PROPERTIES} THEN
        RAISE 'properties are over the limit of {MAX_PROPERTIES_BYTES} bytes of JSON, or {MAX_PROPERTIES} keys'
            USING ERRCODE = 'program_limit_exceeded';
    {_TEXT_LIMIT_CHECKS}
    ELSIF at IS NOT NULL AND due <= sent_at THEN
        RAISE 'at must be in the future' USING ERRCODE = 'invalid_parameter_value';
    ELSIF ttl IS NOT NULL AND life <= 0 THEN
        RAISE 'ttl must be positive' USING ERRCODE = 'invalid_parameter_value';
    END IF;
    IF getdatabaseencoding() = 'SQL_ASCII' THEN -- it accepts bytes that no receiver could decode
        PERFORM convert_to(concat_ws(' ', {_TEXT_ARGUMENT_LIST}, described), 'UTF8');
    END IF;"""

# Reads the queue's row into `target`, after taking the lock that keeps queues from being deleted.
# If the argument `queue` names a topic, the function instead calls itself for each subscription.
_FIND_QUEUE_OR_SEND_TO_TOPIC: Final = f"""
    {catalog_lock.LOCK_SHARED};
    SELECT * INTO target FROM mqlite_queues WHERE name = queue AND deleted_at IS NULL;
    IF NOT FOUND THEN
        PERFORM 1 FROM mqlite_topics WHERE name = queue;
        IF NOT FOUND THEN
            RAISE 'queue % does not exist', quote_literal(queue) USING ERRCODE = 'undefined_object';
        END IF;
        PERFORM 1 FROM mqlite_subscriptions WHERE topic = queue AND expr <> '';
        IF FOUND THEN
            RAISE 'the topic % has filters, which the database cannot run', quote_literal(queue)
                USING ERRCODE = 'feature_not_supported', HINT = 'Send by mqlite.outbox, or to a queue.';
        END IF;
        FOR subscription IN
            SELECT q.name FROM mqlite_subscriptions AS s JOIN mqlite_queues AS q ON q.id = s.queue_id
             WHERE s.topic = queue ORDER BY s.name
        LOOP
            number := mqlite_send(subscription.name, body, {", ".join(OPTIONAL_ARGUMENTS)});
        END LOOP;
        RETURN number;
    END IF;"""

_REQUIRE_GROUP_ID: Final = """
    IF target.ordering_mode = 'group_fifo' AND coalesce(group_id, '') = '' THEN
        RAISE 'queue % requires a group_id', quote_literal(queue) USING ERRCODE = 'invalid_parameter_value';
    END IF;"""

_SELECT_EARLIER_SEND: Final = _inline_parameters(
    dedup.SELECT_STORED_KEY,
    queue_id="target.id",
    dedup_key="identity",
    window_start="sent_at - target.dedup_window_ms",
)

# Skips a duplicate message. If an earlier send (`known`) used the same deduplication key
# (`identity`) within the queue's deduplication window, the function returns the sequence number of
# the earlier message. If the two bodies differ, the function raises an error instead.
_RETURN_IF_DUPLICATE: Final = f"""
    IF target.dedup_window_ms > 0 THEN
        {_key_locking_sql("dedup", "identity")};
        FOR known IN {_SELECT_EARLIER_SEND}
        LOOP
            IF known.body_digest <> digest THEN
                RAISE 'message_id % was already used with another body', quote_literal(message_id)
                    USING ERRCODE = 'unique_violation';
            END IF;
            RETURN known.seq;
        END LOOP;
    END IF;"""

_SELECT_MESSAGE_OF_GROUP: Final = _inline_parameters(
    fifo.SELECT_NONEMPTY_GROUP, queue_id="target.id", fifo_group="place"
)
_INSERT_FOLLOW_UP: Final = _inline_parameters(
    follow_ups.INSERT_FOLLOW_UP,
    kind="'group'",
    queue_id="target.id",
    fifo_group="place",
    due_at="0",
)

# Sets `place` to the message's FIFO group. In a `strict_fifo` queue, all messages belong to one
# group, whose name is ''. If the group already has messages, the new message is blocked until they
# have finished, and `first` becomes 0.
#
# Normally, finishing a message unblocks the next message of its group. But the new message is
# invisible until this transaction commits. If the earlier messages finished before the commit, the
# new message would stay blocked forever. So the function stores a *follow-up*: a row that asks
# mqlite's background maintenance to check the group again as soon as possible.
_JOIN_FIFO_GROUP: Final = f"""
    place := CASE target.ordering_mode WHEN 'strict_fifo' THEN '' ELSE nullif(group_id, '') END;
    IF place IS NOT NULL THEN
        {_key_locking_sql("group_send", "place")};
        {_as_perform(_SELECT_MESSAGE_OF_GROUP)};
        first := CASE WHEN FOUND THEN 0 ELSE 1 END;
    END IF;
    IF first = 0 THEN
        {_INSERT_FOLLOW_UP};
    END IF;"""

_COLUMN_EXPRESSIONS: Final = {
    "queue_id": "target.id",
    "state": "CASE WHEN due > 0 THEN 'scheduled' ELSE 'active' END",
    "sort_at": "CASE target.claim_order WHEN 'due_time' THEN visible ELSE 0 END",
    "visible_at": "visible",
    "enqueued_at": "sent_at",
    "ttl_ms": "life",
    "expires_at": "CASE WHEN life > 0 THEN visible + life ELSE 0 END",
    "group_id": "nullif(group_id, '')",
    "body_size": "length(body)",
    "payload_id": "payload",
    "properties": "CASE WHEN payload IS NULL THEN described ELSE '' END",
    "body": "CASE WHEN payload IS NULL THEN body ELSE '' END",
    "line": "place",  # the FIFO group
    "head": "first",  # whether the message is first in that group
    "job_id": "''",
    "priority": "coalesce(priority, 0)",
    **{
        name: f"coalesce({name}, '')"
        for name in ("message_id", "correlation_id", "reply_to", "content_type", "subject")
    },
}
"""The SQL expression for each column of the new message. A column that is not listed gets the
function's argument of the same name."""
_COLUMN_LIST: Final = insertion.INSERT_MESSAGES_PREFIX.text.partition("(")[2].rpartition(")")[0]
"""The text between the parentheses of the engine's "INSERT INTO mqlite_messages (...) VALUES"."""
_VALUE_LIST: Final = ", ".join(
    _COLUMN_EXPRESSIONS.get(name, name) for name in re.findall(r"\w+", _COLUMN_LIST)
)
_INSERT_MESSAGE: Final = f"""
    {insertion.INSERT_MESSAGES_PREFIX.text} ({_VALUE_LIST})
    RETURNING seq INTO number;
"""
_STORE_DEDUP_KEY: Final = _inline_parameters(
    dedup.UPSERT_KEY,
    queue_id="target.id",
    dedup_key="identity",
    body_digest="digest",
    seq="number",
    now="sent_at",
)

# Stores the message, in four steps:
# 1. If the body and the properties (`described`) are large, put them into a separate row.
# 2. Limit the message's time to live (`life`) to the queue's default, if the queue has one.
# 3. Insert the message, and set `number` to its sequence number.
# 4. If the queue detects duplicates, record the deduplication key for later sends.
_STORE_MESSAGE: Final = f"""
    IF length(body) + octet_length(described) > {content.MAX_INLINE_BYTES} THEN
        {content.INSERT_PAYLOADS_PREFIX.text} (body, described) RETURNING id INTO payload;
    END IF;
    IF target.default_ttl_ms > 0 THEN
        life := least(nullif(life, 0), target.default_ttl_ms);
    END IF;
    {_INSERT_MESSAGE}
    IF target.dedup_window_ms > 0 THEN
        {_STORE_DEDUP_KEY};
    END IF;"""

# Wakes the process that must act next:
# - For a message that is blocked in its FIFO group (`first = 0`), wakes background maintenance,
#   which handles the follow-up.
# - For any other message, wakes a receiver of the queue, unless the message is scheduled for later.
_NOTIFY: Final = f"""
    IF (due = 0 OR first = 0) AND {NOTIFY_ENABLED_CONDITION} THEN
        PERFORM pg_notify('{CHANNEL_PLACEHOLDER}', CASE first WHEN 1 THEN target.id::text ELSE '{FOLLOW_UP_WAKE_CODE}' END);
    END IF;"""

SEND_BYTES_SOURCE: Final = (
    _DECLARATIONS
    + "\nBEGIN"
    + _VALIDATE_ARGUMENTS
    + _FIND_QUEUE_OR_SEND_TO_TOPIC
    + _REQUIRE_GROUP_ID
    + _RETURN_IF_DUPLICATE
    + _JOIN_FIFO_GROUP
    + _STORE_MESSAGE
    + _NOTIFY
    + "\n    RETURN number;\nEND\n"
)
"""The source of `mqlite_send` for a `body` of the type `bytea`."""

SEND_TEXT_SOURCE: Final = f"""
    SELECT mqlite_send(queue, convert_to(body, 'UTF8'), {", ".join(OPTIONAL_ARGUMENTS)})
"""
"""The overload for a `body` of the type `text`, in plain SQL."""
