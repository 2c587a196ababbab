"""Sends many rows in one statement.

Each column becomes one array parameter, or a single value if it is the same in all rows. Array
literals are built here, because psycopg takes four times as long for them.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from functools import cache
from typing import Any, Final, NamedTuple

_SQL_TYPES: Final = {int: "bigint", str: "text", bytes: "bytea"}
_VALUES_OF_PLACEHOLDERS: Final = re.compile(r"\bVALUES \((\?(?:, \?)*)\)")


class Columns(NamedTuple):
    """Rows converted to the parameters of one statement.

    `shape` determines the statement's SQL. It has a pair for each column: the SQL type ("" if all
    values are NULL), and whether the column is sent as an array.
    """

    shape: tuple[tuple[str, bool], ...]
    parameters: list[Any]

    @classmethod
    def from_rows(cls, rows: Sequence[Sequence[Any]]) -> Columns:
        """Converts rows to columns. There must be at least one row.

        A column of NULLs gets no parameter. If there are several rows and they are all equal, no
        array shows how many there are, so the number of rows is added as the last parameter.
        """
        shape: list[tuple[str, bool]] = []
        parameters: list[Any] = []
        if len(rows) == 1:
            [row] = rows
            return cls(_shape_of(*map(type, row)), [each for each in row if each is not None])
        for column in zip(*rows, strict=True):
            first = column[0]
            if column.count(first) == len(column):
                if first is not None:
                    parameters.append(first)
                shape.append(("" if first is None else _SQL_TYPES[_base_type(column)], False))
            else:
                parameters.append(format_array_literal(column))
                shape.append((_SQL_TYPES[_base_type(column)], True))
        if not any(is_array for _, is_array in shape):
            parameters.append(len(rows))
        return cls(tuple(shape), parameters)


@cache
def _shape_of(*types: type) -> tuple[tuple[str, bool], ...]:
    """Returns the `Columns.shape` of a single row whose values have these types."""
    names = (
        next((_SQL_TYPES[base] for base in _SQL_TYPES if issubclass(value_type, base)), "")
        for value_type in types
    )
    return tuple((name, False) for name in names)


def _base_type(column: Sequence[Any]) -> type:
    """Returns the base type of a column that is not all NULL. Values may be subclasses, such as
    enums."""
    value = next(value for value in column if value is not None)
    return next(kind for kind in _SQL_TYPES if isinstance(value, kind))


def _array_formatter(write: Callable[[Any], str]) -> Callable[[Iterable[Any]], str]:
    """Returns a function that formats a column as an array literal, using `write` for each
    value."""

    def literal(column: Iterable[Any]) -> str:
        values = ",".join(["NULL" if each is None else write(each) for each in column])
        return f"{{{values}}}"

    return literal


def _text(value: str) -> str:
    """Quotes a text as an element of an array literal."""
    if "\\" in value or '"' in value:
        value = value.replace("\\", "\\\\").replace('"', '\\"')
    return '"' + value + '"'  # an f-string would give an enum member's name, not its value


_ARRAY_FORMATTERS: Final = {
    int: _array_formatter("{:d}".format),
    str: _array_formatter(_text),
    bytes: _array_formatter(lambda value: f'"\\\\x{value.hex()}"'),
}


def format_array_literal(column: Sequence[Any]) -> str:
    """Returns the values as an array literal. At least one value must not be None."""
    return _ARRAY_FORMATTERS[_base_type(column)](column)


@cache
def build_insert_sql(
    into: str,
    values: str,
    shape: tuple[tuple[str, bool], ...],
    guard_subquery: str = "",
    preceding_parameter_count: int = 0,
    *,
    is_single_row: bool = False,
) -> str:
    """Returns an INSERT ... SELECT for rows of this `Columns.shape`.

    - `into` is the statement up to and including VALUES.
    - `values` is the template of one row, with a `?` for each column.
    - `guard_subquery` is an optional subquery that acts as a guard: if it returns no row, nothing is
      inserted.
    - `preceding_parameter_count` is the number of parameters that precede those of the columns.
    - `is_single_row` means that there is exactly one row. Without it, and if no column is an array, the
      statement takes the number of rows as its last parameter.
    """
    # These are the parts of the template around its placeholders.
    pieces = values.strip().removeprefix("(").removesuffix(")").split("?")
    select_list, arrays, parameter_number = [pieces[0]], [], preceding_parameter_count
    for index, ((sql_type, is_array), piece) in enumerate(zip(shape, pieces[1:], strict=True)):
        parameter_number += bool(sql_type)  # a column of NULLs has no parameter
        if is_array:
            arrays.append((f"c{index}", f"${parameter_number}::{sql_type}[]"))
            select_list += [f"c{index}", piece]
        else:
            select_list += [f"${parameter_number}::{sql_type}" if sql_type else "NULL", piece]
    into = into.rstrip().removesuffix("VALUES")
    if is_single_row:  # with the row count as a parameter, the server would replan every execution
        return f"{into} SELECT {''.join(select_list)} {guard_subquery and f'FROM {guard_subquery}'}"
    # Either form numbers the rows as `n`, so that they are inserted in their original order.
    if arrays:
        names, array_parameters = zip(*arrays, strict=True)
        rows = f"unnest({', '.join(array_parameters)}) WITH ORDINALITY AS v ({', '.join(names)}, n)"
    else:
        rows = f"generate_series(1, ${parameter_number + 1}::bigint) AS v (n)"
    return f"{into} SELECT {''.join(select_list)} FROM {guard_subquery and f'{guard_subquery}, '}{rows} ORDER BY n"


@cache
def build_select_for_each_sql(sql: str, shape: tuple[tuple[str, bool], ...]) -> str:
    """Rewrites a SELECT with numbered parameters to run once for each of several parameter sets.

    `shape` is the `Columns.shape` of the sets. At least two sets must differ, because the statement
    needs an array to iterate over. Each result row starts with the number of its set, counted from
    1.
    """
    values, arrays, parameter_number = [], [], 0
    for index, (sql_type, is_array) in enumerate(shape):
        parameter_number += bool(sql_type)  # a column of NULLs has no parameter
        if is_array:
            arrays.append((f"c{index}", f"${parameter_number}::{sql_type}[]"))
        values.append(
            f"v.c{index}"
            if is_array
            else f"${parameter_number}::{sql_type}"
            if sql_type
            else "NULL"
        )
    names, array_parameters = zip(*arrays, strict=True)
    select = re.sub(r"\$(\d+)", lambda match: values[int(match[1]) - 1], sql)
    # OFFSET keeps the planner from flattening the subquery into a join, which would lose its order.
    return f"""
        SELECT v.n, found.* FROM unnest({", ".join(array_parameters)}) WITH ORDINALITY AS v ({", ".join(names)}, n),
               LATERAL ({select} OFFSET 0) AS found"""


@cache
def split_insert(sql: str) -> tuple[str, str, str] | None:
    """Splits a single-row INSERT into the text before VALUES, the placeholders, and the rest.
    Returns None for any other statement."""
    match = _VALUES_OF_PLACEHOLDERS.search(sql)
    if match is None:
        return None
    return sql[: match.start()], match[1], sql[match.end() :]
