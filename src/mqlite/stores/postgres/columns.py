"""Sends many rows in one statement.

Each column becomes one array parameter, or a single value if it is the same in all rows. Array
literals are built here, because psycopg takes four times as long for them.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from functools import cache
from typing import Any, Final, NamedTuple

_TYPES: Final = {int: "bigint", str: "text", bytes: "bytea"}
_PLAIN_ROW: Final = re.compile(r"\bVALUES \((\?(?:, \?)*)\)")


class Columns(NamedTuple):
    """The parameters for some rows.

    `shape` determines the statement's text. For each column it has the SQL type ("" if all values
    are NULL), and whether the column is sent as an array.
    """

    shape: tuple[tuple[str, bool], ...]
    parameters: list[Any]

    @classmethod
    def of(cls, rows: Sequence[Sequence[Any]]) -> Columns:
        """Converts rows to columns. There must be at least one row."""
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
                shape.append(("" if first is None else _TYPES[_kind(column)], False))
            else:
                parameters.append(array(column))
                shape.append((_TYPES[_kind(column)], True))
        if not any(is_array for _, is_array in shape):
            parameters.append(len(rows))
        return cls(tuple(shape), parameters)


@cache
def _shape_of(*types: type) -> tuple[tuple[str, bool], ...]:
    """The shape of a single row."""
    names = (next((_TYPES[k] for k in _TYPES if issubclass(each, k)), "") for each in types)
    return tuple((name, False) for name in names)


def _kind(column: Sequence[Any]) -> type:
    """Returns the base type of a column that is not all NULL. Values may be subclasses, such as
    enums."""
    value = next(value for value in column if value is not None)
    return next(kind for kind in _TYPES if isinstance(value, kind))


def _literal(write: Callable[[Any], str]) -> Callable[[Iterable[Any]], str]:
    def literal(column: Iterable[Any]) -> str:
        values = ",".join(["NULL" if each is None else write(each) for each in column])
        return f"{{{values}}}"

    return literal


def _text(value: str) -> str:
    if "\\" in value or '"' in value:
        value = value.replace("\\", "\\\\").replace('"', '\\"')
    return '"' + value + '"'  # an f-string would give an enum member's name, not its value


_LITERALS: Final = {
    int: _literal("{:d}".format),
    str: _literal(_text),
    bytes: _literal(lambda value: f'"\\\\x{value.hex()}"'),
}


def array(column: Sequence[Any]) -> str:
    """Returns the values as an array literal. At least one value must not be None."""
    return _LITERALS[_kind(column)](column)


@cache
def insert(
    into: str,
    values: str,
    shape: tuple[tuple[str, bool], ...],
    source: str = "",
    before: int = 0,
    *,
    single: bool = False,
) -> str:
    """Returns an INSERT ... SELECT for rows of this `shape`.

    `into` is the statement up to and including VALUES, and `values` is the template of one row.
    `source` is an optional subquery: if it returns no row, nothing is inserted. `before` is the
    number of parameters that precede the columns. If no column is an array, a last parameter gives
    the number of rows, unless `single` is set.
    """
    pieces = values.strip().removeprefix("(").removesuffix(")").split("?")
    chosen, arrays, number = [pieces[0]], [], before
    for index, ((kind, is_array), piece) in enumerate(zip(shape, pieces[1:], strict=True)):
        number += bool(kind)
        if is_array:
            arrays.append((f"c{index}", f"${number}::{kind}[]"))
            chosen += [f"c{index}", piece]
        else:
            chosen += [f"${number}::{kind}" if kind else "NULL", piece]
    into = into.rstrip().removesuffix("VALUES")
    if single:  # with the row count as a parameter, the server would replan every execution
        return f"{into} SELECT {''.join(chosen)} {source and f'FROM {source}'}"
    if arrays:
        names, given = zip(*arrays, strict=True)
        rows = f"unnest({', '.join(given)}) WITH ORDINALITY AS v ({', '.join(names)}, n)"
    else:
        rows = f"generate_series(1, ${number + 1}::bigint) AS v (n)"
    return f"{into} SELECT {''.join(chosen)} FROM {source and f'{source}, '}{rows} ORDER BY n"


@cache
def for_each(sql: str, shape: tuple[tuple[str, bool], ...]) -> str:
    """Rewrites a SELECT with numbered parameters to run once for each of several parameter sets.

    At least two of the sets must differ. Each result row starts with the number of its set, from 1.
    """
    values, arrays, number = [], [], 0
    for index, (kind, is_array) in enumerate(shape):
        number += bool(kind)
        if is_array:
            arrays.append((f"c{index}", f"${number}::{kind}[]"))
        values.append(f"v.c{index}" if is_array else f"${number}::{kind}" if kind else "NULL")
    names, given = zip(*arrays, strict=True)
    select = re.sub(r"\$(\d+)", lambda found: values[int(found[1]) - 1], sql)
    # OFFSET keeps the planner from flattening the subquery into a join, which would lose its order.
    return f"""
        SELECT v.n, found.* FROM unnest({", ".join(given)}) WITH ORDINALITY AS v ({", ".join(names)}, n),
               LATERAL ({select} OFFSET 0) AS found"""


@cache
def split_insert(sql: str) -> tuple[str, str, str] | None:
    """Splits a single-row INSERT into the text before VALUES, the placeholders, and the rest.
    Returns None for any other statement."""
    found = _PLAIN_ROW.search(sql)
    if found is None:
        return None
    return sql[: found.start()], found[1], sql[found.end() :]
