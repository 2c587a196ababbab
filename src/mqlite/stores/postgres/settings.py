"""Deals with server settings that would change the values that mqlite stores.

Unsupported settings are refused. For a database encoding other than UTF8, parameters are adapted.
"""

from __future__ import annotations

import codecs
import json
import re
from collections.abc import Sequence
from functools import cache
from typing import Any, Final

from mqlite.engine.statements import Sql
from mqlite.errors import InvalidArgument
from mqlite.stores.postgres import statements

IS_READ_COMMITTED_SQL: Final = """
    current_setting('transaction_isolation') IN ('read committed', 'read uncommitted')
""".strip()
"""SQL: whether each statement gets a new snapshot. PostgreSQL treats these two levels alike."""
UNSUPPORTED_SETTING_SQL: Final = """
    CASE WHEN NOT current_setting('array_nulls')::boolean THEN 'array_nulls = off'
         WHEN current_setting('extra_float_digits')::int < 0 THEN 'a negative extra_float_digits' END
"""
"""SQL: the description of a setting under which values would silently change, or NULL."""
_JSON_PARAMETER: Final = re.compile(r"\$(\d+)::text::jsonb")


def reject_unsupported_setting(setting_description: str | None) -> None:
    """Takes the result of `UNSUPPORTED_SETTING_SQL`. Raises InvalidArgument unless it is None."""
    if setting_description:
        raise InvalidArgument(
            f"the connection to PostgreSQL has {setting_description}, which would change stored values:"
            " use the default for this role or connection"
        )


def adapt_parameters_to_encoding(
    encoding: str, sql: Sql, parameters: Sequence[Any]
) -> Sequence[Any]:
    """Adapts the parameters of an engine statement for a database whose encoding is not UTF8.

    The server refuses characters that the encoding lacks. A statement that stores an error's text
    must not fail for that reason, so such characters are escaped in its parameters.
    """
    if encoding == "SQL_ASCII":
        # This encoding stores any bytes, but cannot resolve \u escapes in JSON. So write the
        # characters themselves.
        json_numbers = _json_parameter_numbers(sql)
        return [
            json.dumps(json.loads(value), ensure_ascii=False) if number in json_numbers else value
            for number, value in enumerate(parameters, 1)
        ]
    if not sql.stores_error_text:
        return parameters
    codec = _python_codec(encoding)
    return [
        value.encode(codec, "backslashreplace").decode(codec) if isinstance(value, str) else value
        for value in parameters
    ]


@cache
def _json_parameter_numbers(sql: Sql) -> frozenset[int]:
    """Returns the numbers, from 1, of the statement's parameters that hold JSON."""
    return frozenset(map(int, _JSON_PARAMETER.findall(statements.translate_with_locks(sql))))


@cache
def _python_codec(encoding: str) -> str:
    """Returns Python's codec for a PostgreSQL encoding, or "ascii" if there is none."""
    try:
        return codecs.lookup(encoding.replace("WIN", "cp").replace("KOI8", "koi8_")).name
    except LookupError:
        return "ascii"
