"""Sends many rows to PostgreSQL in one statement.

The rows are passed column by column, with one parameter for each column:

- A column whose values differ becomes an array. The SQL turns the arrays back into rows.
- A constant column, which has the same value in all rows, becomes that single value.

For example, the rows (1, "a") and (2, "a") become the parameters "{1,2}" and "a". The text "{1,2}"
is an array literal. This module formats the literals itself, because psycopg takes four times as
long to convert a list.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from functools import cache
from itertools import count
from typing import Any, Final, NamedTuple

_SQL_TYPES: Final = {int: "bigint", str: "text", bytes: "bytea"}


class ColumnType(NamedTuple):
    sql_type: str | None
    """None if all values are NULL. Such a column needs no parameter."""
    is_array: bool


ColumnTypes = tuple[ColumnType, ...]

_NULL_COLUMN: Final = ColumnType(sql_type=None, is_array=False)
_CONSTANT_COLUMNS: Final = {
    base: ColumnType(sql_type, is_array=False) for base, sql_type in _SQL_TYPES.items()
}
_ARRAY_COLUMNS: Final = {
    base: ColumnType(sql_type, is_array=True) for base, sql_type in _SQL_TYPES.items()
}


class Columns(NamedTuple):
    """Rows converted to the parameters of one statement."""

    types: ColumnTypes
    """How each column is sent. The SQL depends on the types but not on the values, so the SQL can
    be cached."""
    parameters: list[Any]

    @classmethod
    def from_rows(cls, rows: Sequence[Sequence[Any]]) -> Columns:
        """Converts rows to columns. There must be at least one row."""
        if len(rows) == 1:
            [row] = rows
            non_null_values = [value for value in row if value is not None]
            return cls(_single_row_types(*map(type, row)), non_null_values)
        types: list[ColumnType] = []
        parameters: list[Any] = []
        for column in zip(*rows, strict=True):
            first = column[0]
            is_constant = column.count(first) == len(column)
            if not is_constant:
                parameters.append(format_array_literal(column))
                types.append(_ARRAY_COLUMNS[_base_type(column)])
            elif first is None:
                types.append(_NULL_COLUMN)
            else:
                parameters.append(first)
                types.append(_CONSTANT_COLUMNS[_base_type(column)])
        if not any(column_type.is_array for column_type in types):
            # The server normally learns the number of rows from the length of the arrays. All rows
            # are equal here, so there is no array, and the number needs its own parameter.
            parameters.append(len(rows))
        return cls(tuple(types), parameters)


@cache
def _single_row_types(*value_types: type) -> ColumnTypes:
    return tuple(map(_constant_column_type, value_types))


def _constant_column_type(value_type: type) -> ColumnType:
    for base, column_type in _CONSTANT_COLUMNS.items():
        if issubclass(value_type, base):
            return column_type
    return _NULL_COLUMN


def _base_type(column: Sequence[Any]) -> type:
    """Returns `int`, `str` or `bytes`, whichever the column's values are instances of. At least one
    value must not be None."""
    value = next(value for value in column if value is not None)
    return next(kind for kind in _SQL_TYPES if isinstance(value, kind))


def _array_formatter(format_value: Callable[[Any], str]) -> Callable[[Iterable[Any]], str]:
    """Returns a function that formats a column as an array literal, using `format_value` for each
    value."""

    def format_column(column: Iterable[Any]) -> str:
        values = ",".join(["NULL" if each is None else format_value(each) for each in column])
        return f"{{{values}}}"

    return format_column


def _quote_element(value: str) -> str:
    """Quotes a text as an element of an array literal."""
    if "\\" in value or '"' in value:
        value = value.replace("\\", "\\\\").replace('"', '\\"')
    return '"' + value + '"'  # an f-string would give an enum member's name, not its value


_ARRAY_FORMATTERS: Final = {
    int: _array_formatter("{:d}".format),
    str: _array_formatter(_quote_element),
    bytes: _array_formatter(lambda value: f'"\\\\x{value.hex()}"'),
}


def format_array_literal(column: Sequence[Any]) -> str:
    """Returns the values as an array literal. At least one value must not be None."""
    return _ARRAY_FORMATTERS[_base_type(column)](column)


class _ColumnSql(NamedTuple):
    """The pieces of SQL that turn the parameters of `Columns` back into rows.

    For the rows (1, "a") and (2, "a"), the pieces form this query:

        SELECT c0, $2::text FROM unnest($1::bigint[]) WITH ORDINALITY AS v (c0, n)
    """

    expressions: list[str]
    """One expression for each column. In the example, they are `c0` and `$2::text`."""
    from_item: str
    """The text after FROM. It defines a table `v` that has one row for each original row. The
    table's column `n` numbers the rows from 1."""


def _build_column_sql(
    types: ColumnTypes, *, preceding_parameter_count: int = 0, array_name_prefix: str = ""
) -> _ColumnSql:
    """Builds the SQL that reads columns of these types.

    Placeholder numbers start after `preceding_parameter_count`. In the expressions,
    `array_name_prefix` is put before the name of each array column, as in `v.c0`.
    """
    parameter_numbers = count(preceding_parameter_count + 1)
    expressions: list[str] = []
    array_placeholder_by_name: dict[str, str] = {}
    for index, (sql_type, is_array) in enumerate(types):
        if sql_type is None:
            expressions.append("NULL")
        elif is_array:
            name = f"c{index}"
            array_placeholder_by_name[name] = f"${next(parameter_numbers)}::{sql_type}[]"
            expressions.append(array_name_prefix + name)
        else:
            expressions.append(f"${next(parameter_numbers)}::{sql_type}")
    if array_placeholder_by_name:
        names = ", ".join(array_placeholder_by_name)
        arrays = ", ".join(array_placeholder_by_name.values())
        from_item = f"unnest({arrays}) WITH ORDINALITY AS v ({names}, n)"
    else:  # the last parameter is the number of rows
        from_item = f"generate_series(1, ${next(parameter_numbers)}::bigint) AS v (n)"
    return _ColumnSql(expressions, from_item)


@cache
def build_insert_sql(
    insert_prefix: str,
    row_template: str,
    types: ColumnTypes,
    *,
    guard_subquery: str = "",
    preceding_parameter_count: int = 0,
    is_single_row: bool = False,
) -> str:
    """Returns an INSERT ... SELECT that takes the parameters of `Columns` with these types.

    `insert_prefix` is like "INSERT INTO t (a, b) VALUES", and `row_template` is like "(?, ?)".

    `guard_subquery` makes the INSERT conditional: if the subquery returns no row, nothing is
    inserted. The subquery uses the statement's first `preceding_parameter_count` parameters.

    `is_single_row` says that the `Columns` hold exactly one row.
    """
    column_sql = _build_column_sql(types, preceding_parameter_count=preceding_parameter_count)
    # Replace each `?` of the template with its column's expression.
    select_list, *texts_after = row_template.strip().removeprefix("(").removesuffix(")").split("?")
    for expression, text_after in zip(column_sql.expressions, texts_after, strict=True):
        select_list += expression + text_after
    insert_into = insert_prefix.rstrip().removesuffix("VALUES")
    if is_single_row:
        # Leave out `from_item`. It takes the number of rows as a parameter, which would make the
        # server plan the statement again for every execution.
        from_clause = f"FROM {guard_subquery}" if guard_subquery else ""
        return f"{insert_into} SELECT {select_list} {from_clause}"
    sources = [guard_subquery, column_sql.from_item] if guard_subquery else [column_sql.from_item]
    return f"{insert_into} SELECT {select_list} FROM {', '.join(sources)} ORDER BY n"


@cache
def build_select_for_each_sql(sql: str, types: ColumnTypes) -> str:
    """Rewrites a SELECT so that one statement runs it for many rows of parameters.

    `sql` has placeholders such as `$1`. The new statement takes the parameters of `Columns`, of
    which at least one must be an array. Each result row starts with an extra number: 1 if the first
    row of parameters produced it, 2 for the second, and so on.
    """
    column_sql = _build_column_sql(types, array_name_prefix="v.")
    select = re.sub(r"\$(\d+)", lambda match: column_sql.expressions[int(match[1]) - 1], sql)
    # `OFFSET 0` makes PostgreSQL run the subquery separately for each row. Otherwise PostgreSQL
    # could turn the subquery into a join, which would lose the order of its results.
    # A subquery hides each array's length, for which the server would otherwise plan every call again.
    from_item = re.sub(r"\$\d+::\w+\[\]", r"(SELECT \g<0>)", column_sql.from_item)
    return f"""
        SELECT v.n, found.* FROM {from_item},
               LATERAL ({select} OFFSET 0) AS found"""
