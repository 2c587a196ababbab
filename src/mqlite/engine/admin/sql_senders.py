"""Finds the PostgreSQL functions and triggers that call `mqlite_send` on a topic.

`mqlite_send` refuses a topic with filters, so a new filter makes their transactions fail. PostgreSQL
records no dependency for a call inside a function's body, so this module reads the source.
"""

from __future__ import annotations

import re
from typing import Final

from mqlite.engine.statements import Sql
from mqlite.engine.steps import OperationSteps, Statement

SELECT_CALLERS: Final = Sql.no_lock(
    "SELECT '', '', '', '', x'' WHERE 0",
    postgres="""
    SELECT p.oid::regproc::text, p.prosrc, t.tgname::text, t.tgrelid::regclass::text, t.tgargs
      FROM pg_catalog.pg_proc AS p
      LEFT JOIN pg_catalog.pg_trigger AS t ON t.tgfoid = p.oid AND t.tgenabled <> 'D'
     WHERE strpos(lower(p.prosrc), 'mqlite_send') > 0 AND p.proname <> 'mqlite_send'
       AND (t.oid IS NOT NULL OR p.prorettype <> 'trigger'::regtype)
     ORDER BY 1, 3, 4
    """,
)
"""Selects each function that mentions `mqlite_send`: its name and source, and the name, table and
arguments of each enabled trigger that runs it. Other databases have no such functions."""

_LITERAL: Final = r"'(?:[^']|'')*'"
_LITERAL_OR_COMMENT: Final = re.compile(rf"({_LITERAL})|--[^\n]*|/\*.*?\*/", re.DOTALL)
_CALL: Final = re.compile(
    rf"""\bmqlite_send"?\s*\(\s*(?:queue\s*(?:=>|:=)\s*)?(?:({_LITERAL})(?:::\w+)?\s*,|(tg_argv\s*\[\d+\]\s*,))?""",
    re.IGNORECASE,
)
"""A call. Its groups are the first argument, if that is a literal or a trigger's argument."""
_MAX_NAMED: Final = 5


def describe_broken_senders(topic: str) -> OperationSteps[str | None]:
    """Returns a warning if a filter on this topic makes a function in the database fail."""
    literal = "'" + topic.replace("'", "''") + "'"
    certain, possible = [], []
    for function, source, trigger, table, arguments in (yield Statement(SELECT_CALLERS)):
        caller = f"the trigger {trigger} on {table}" if trigger else f"the function {function}"
        code = _LITERAL_OR_COMMENT.sub(lambda match: match[1] or " ", source)
        targets = [match.groups() for match in _CALL.finditer(code)]
        is_argument = topic.encode() in bytes(arguments or b"").split(b"\0")
        if any(
            named == literal or (from_trigger and is_argument) for named, from_trigger in targets
        ):
            certain.append(caller)
        elif (None, None) in targets:  # The function computes the name.
            possible.append(caller)
    callers = certain or possible
    if not callers:
        return None
    verb = "sends" if certain else "may send"
    names = ", ".join(callers[:_MAX_NAMED]) + (" and others" if len(callers) > _MAX_NAMED else "")
    return (
        f"topic {topic!r} now has a filter, so mqlite_send refuses it, which fails the transaction"
        f" of what {verb} to it: {names}. Remove the filter and select messages in the handler, or"
        " publish through mqlite.outbox"
    )
