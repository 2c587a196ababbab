"""Builds `mqlite_send`, a database function for triggers and for programs in any language.

It does what `engine/messages/send.py` does for one message, and reuses the engine's statements
where possible. It refuses sends that need Python, such as those to a topic with filters.
"""

from __future__ import annotations

import re
from typing import Final

from mqlite.engine import content, names
from mqlite.engine.messages import send
from mqlite.engine.state import dedup, fifo, follow_ups
from mqlite.engine.statements import LockKind, Sql
from mqlite.stores.postgres import fence, locks, settings, statements
from mqlite.stores.postgres.connections import Connection
from mqlite.stores.postgres.notifications.channels import (
    FOLLOW_UP_WAKE_CODE,
    NOTIFY_ENABLED_CONDITION,
    common_channel,
)
from mqlite.stores.postgres.statements import qualify_tables
from mqlite.types.limits import (
    DEFAULT_MAX_MESSAGE_BYTES,
    MAX_PRIORITY,
    MAX_PROPERTIES,
    MAX_PROPERTIES_BYTES,
    MAX_TEXT_BYTES,
)
from mqlite.types.messages import MESSAGE_TEXT_FIELDS

_OPTIONS: Final = {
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
"""The function's optional arguments, which follow `queue` and `body`, with their declarations."""
_TEXT_OPTIONS: Final = ", ".join(name for name, kind in _OPTIONS.items() if kind.startswith("text"))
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
    # `line` is the message's FIFO group. `head` is 0 while an earlier message of that group keeps
    # this one from being claimed, and 1 otherwise.
    "line": "place",
    "head": "first",
    "job_id": "''",
    "priority": "coalesce(priority, 0)",
    **{
        name: f"coalesce({name}, '')"
        for name in ("message_id", "correlation_id", "reply_to", "content_type", "subject")
    },
}
"""The SQL expression for each column of the new message. A column that is not listed gets the
argument of the same name. The comment above `_SEND` explains the variables. A NULL argument counts
as omitted, because a trigger may pass on the value of a nullable column."""


def _inline_parameters(sql: Sql, *expressions: str) -> str:
    """Returns the statement with these expressions in place of its parameters."""
    translated = statements.translate_with_locks(sql)
    return re.sub(r"\$(\d+)(::text\[\])?", lambda match: expressions[int(match[1]) - 1], translated)


def _lock(kind: LockKind, key_expression: str) -> str:
    """Returns PL/pgSQL that locks a FIFO group or a dedup key of the target queue. It takes the
    same locks as a send from Python in an application's transaction."""
    name = f"target.id || E'\\n' || {key_expression}"
    # The lock statements take three lists of keys: those for the advisory locks that exclude
    # mqlite 0.2, those for locks that an application must not hold (so none), and those for rows
    # of `mqlite_locks`.
    lock_parameters = (
        f"ARRAY[{name}]",
        "ARRAY[]::text[]",
        f"ARRAY['{locks.row_lock_key(kind, '')}' || {name}]",
    )
    lock_rows, lock_advisory = (
        _inline_parameters(Sql.no_lock(sql), *lock_parameters).strip()
        for sql in (locks.LOCK_ROWS, locks.LOCK_ADVISORY)
    )
    # PL/pgSQL requires PERFORM in place of a SELECT whose result is not used.
    return f"{lock_rows}; {lock_advisory.replace('SELECT', 'PERFORM', 1)}"


_COLUMNS: Final = re.findall(
    r"\w+", send.INSERT_MESSAGES_PREFIX.text.partition("(")[2].rpartition(")")[0]
)
"""The column names in the engine's INSERT for messages."""
_INSERT: Final = f"""
    {send.INSERT_MESSAGES_PREFIX.text} ({", ".join(_COLUMN_EXPRESSIONS.get(name, name) for name in _COLUMNS)})
    RETURNING seq INTO number;
"""
_TEXT_LIMIT_CHECKS: Final = "".join(
    f"""ELSIF octet_length({name}) > {MAX_TEXT_BYTES} THEN
        RAISE '{name} is over the limit of {MAX_TEXT_BYTES} bytes' USING ERRCODE = 'program_limit_exceeded';
    """
    for name in MESSAGE_TEXT_FIELDS
)

# The body of the function for a `bytea` message. It validates the arguments, sends to each
# subscription if `queue` is a topic, checks for a duplicate, inserts the message, and notifies
# receivers. Its variables:
#
# - `target`: the queue's row. `fence.LOCK_SHARED` keeps the queue from being deleted meanwhile.
# - `due`: the argument `at` in epoch milliseconds, or 0 if the message is not scheduled.
# - `visible`: the time at which the message can first be claimed.
# - `life`: the time to live in milliseconds, or 0 if the message does not expire.
# - `described`: the properties as JSON text.
# - `identity`: the key for duplicate detection. `known`: an earlier message with that key.
# - `place`: the FIFO group, or NULL for none. A `strict_fifo` queue is the single group ''.
# - `first`: 0 if that group has earlier messages, and 1 otherwise.
# - `payload`: the id of the separate row for a large body, or NULL.
# - `number`: the new message's sequence number, which is returned.
#
# If `first` is 0, the new message is blocked until the message before it leaves the group. If that
# happens before this transaction commits, nobody sees the new message to unblock it. So
# the function records a *follow-up*: a request, due at once (time 0), to check the group again
# after the commit. The notification then announces the follow-up instead of the queue.
_SEND: Final = f"""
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
    number bigint := 0;
BEGIN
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
        PERFORM convert_to(concat_ws(' ', {_TEXT_OPTIONS}, described), 'UTF8');
    END IF;
    {fence.LOCK_SHARED};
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
            number := mqlite_send(subscription.name, body, {", ".join(_OPTIONS)});
        END LOOP;
        RETURN number;
    END IF;
    IF target.ordering_mode = 'group_fifo' AND coalesce(group_id, '') = '' THEN
        RAISE 'queue % requires a group_id', quote_literal(queue) USING ERRCODE = 'invalid_parameter_value';
    END IF;
    IF target.dedup_window_ms > 0 THEN
        {_lock("dedup", "identity")};
        FOR known IN {_inline_parameters(dedup.SELECT_STORED_KEY, "target.id", "identity", "sent_at - target.dedup_window_ms")}
        LOOP
            IF known.body_digest <> digest THEN
                RAISE 'message_id % was already used with another body', quote_literal(message_id)
                    USING ERRCODE = 'unique_violation';
            END IF;
            RETURN known.seq;
        END LOOP;
    END IF;
    place := CASE target.ordering_mode WHEN 'strict_fifo' THEN '' ELSE nullif(group_id, '') END;
    IF place IS NOT NULL THEN
        {_lock("group_send", "place")};
        {_inline_parameters(fifo.SELECT_NONEMPTY_GROUP, "target.id", "place").strip().replace("SELECT", "PERFORM", 1)};
        first := CASE WHEN FOUND THEN 0 ELSE 1 END;
    END IF;
    IF first = 0 THEN
        {_inline_parameters(follow_ups.INSERT_FOLLOW_UP, "'group'", "target.id", "place", "0")};
    END IF;
    IF length(body) + octet_length(described) > {content.MAX_INLINE_BYTES} THEN
        {content.INSERT_PAYLOADS_PREFIX.text} (body, described) RETURNING id INTO payload;
    END IF;
    IF target.default_ttl_ms > 0 THEN
        life := least(nullif(life, 0), target.default_ttl_ms);
    END IF;
    {_INSERT}
    IF target.dedup_window_ms > 0 THEN
        {_inline_parameters(dedup.UPSERT_KEY, "target.id", "identity", "digest", "number", "sent_at")};
    END IF;
    IF (due = 0 OR first = 0) AND {NOTIFY_ENABLED_CONDITION} THEN
        PERFORM pg_notify('CHANNEL', CASE first WHEN 1 THEN target.id::text ELSE '{FOLLOW_UP_WAKE_CODE}' END);
    END IF;
    RETURN number;
END
"""

_SEND_TEXT: Final = f"""
    SELECT mqlite_send(queue, convert_to(body, 'UTF8'), {", ".join(_OPTIONS)})
"""
_OVERLOADS: Final = {"bytea": ("plpgsql", _SEND), "text": ("sql", _SEND_TEXT)}
"""The language and body of each function, by the type of its `body` argument."""
_SELECT_SOURCES: Final = """
    SELECT prosrc FROM pg_proc WHERE proname = 'mqlite_send' AND pronamespace = to_regnamespace($1)
"""


def _source_for_schema(schema: str, template: str) -> str:
    """Returns a function's body with the schema's name before each table, and with the schema's
    notification channel in place of the word CHANNEL."""
    # Insert the channel last: it begins with mqlite_, and would be qualified like a table.
    return qualify_tables(schema, template).replace("CHANNEL", common_channel(schema))


def are_up_to_date(connection: Connection, schema: str) -> bool:
    """Whether the functions exist and match this version's source."""
    installed_sources = {
        source for (source,) in connection.execute(_SELECT_SOURCES, (schema,)).fetchall()
    }
    return installed_sources == {
        _source_for_schema(schema, template) for _, template in _OVERLOADS.values()
    }


def install(connection: Connection, schema: str) -> None:
    """Creates or replaces the functions."""
    options = ", ".join(f"{name} {sql_type}" for name, sql_type in _OPTIONS.items())
    for sql_type, (language, template) in _OVERLOADS.items():
        connection.execute(
            f'CREATE OR REPLACE FUNCTION "{schema}".mqlite_send(queue text, body {sql_type}, {options})'
            f" RETURNS bigint LANGUAGE {language} AS $mqlite${_source_for_schema(schema, template)}$mqlite$"
        )
