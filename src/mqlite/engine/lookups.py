"""Parts of statements that keep PostgreSQL on the intended index, however the rows are distributed.

Its planner assumes that values are spread evenly. But one queue, group or kind of job often has
nearly all rows, and a plan that expects an early match then reads the whole table.
`tests/stores/test_unrelated_rows.py` finds such statements.

Every argument is SQL, and some are repeated, so name their parameters. `table` is an alias with its
dot, or is empty.
"""

from __future__ import annotations

from mqlite.engine.statements import dialects, in_list
from mqlite.types.integers import MAX_INT64


def join(source: str, condition: str, *, left: bool = False) -> str:
    """Returns a join that looks up `source`, such as "mqlite_jobs AS j", for each preceding row.

    On PostgreSQL only `condition` can use an index. `OFFSET 0` keeps the planner from turning the
    lookup into a merge or hash join, which would read the whole table.
    """
    kind, alias = "LEFT" if left else "CROSS", source.rpartition(" ")[2]
    lookup = f"LATERAL (SELECT * FROM {source} WHERE {condition} OFFSET 0) AS {alias}"
    return dialects(
        f"{kind} JOIN {source} ON {condition}",
        postgres=f"{kind} JOIN {lookup}{' ON true' if left else ''}",
    )


def join_many(source: str, column: str, value: str) -> str:
    """Like `join`, for a column that is not unique."""
    return join(source, rarely_equal(column, value))


def leads_order(column: str, value: str, sql_type: str) -> str:
    """Returns the condition that an index's first column has a value, for a query that sorts `by_seq`."""
    return dialects(f"{column} = {value}", postgres=f"{column} = ANY (ARRAY[{value}::{sql_type}])")


def in_queue(queue_id: str, table: str = "") -> str:
    return leads_order(f"{table}queue_id", queue_id, "bigint")


def by_seq(
    table: str = "", order: str = "ASC", *, first: str = "queue_id", seq: str = "seq"
) -> str:
    """Returns the ORDER BY clause for the rows of `leads_order`, `in_queue` or `in_group`.

    For a plain `ORDER BY seq`, PostgreSQL may walk the primary key past all other queues. The array
    in `leads_order` hides that the `first` column is constant, so only its index provides this order.
    """
    direction = "" if order == "ASC" else f" {order}"
    return (
        f"ORDER BY {dialects('', postgres=f'{table}{first}{direction}, ')}{table}{seq}{direction}"
    )


def unknown_value(parameter: str) -> str:
    """Hides an integer from PostgreSQL's planner, which would plan each call again for as long as
    knowing the value lowers its estimate."""
    return dialects(parameter, postgres=f"(SELECT {parameter}::bigint)")


def expect_few(column: str) -> str:
    """Returns an always true addition to a condition, which divides PostgreSQL's estimate by 200.
    `column` is a later, numeric column of the intended index."""
    return dialects(
        "", postgres=f" AND {column} BETWEEN (SELECT -{MAX_INT64}) AND (SELECT {MAX_INT64})"
    )


def rarely_equal(expression: str, value: str) -> str:
    """Returns an equality whose estimate a redundant range divides by 200.

    Use it if one value may have nearly all rows. PostgreSQL also ignores the statistics of a partial
    index on an expression, and expects a match in every 200th row.
    """
    in_range = dialects("", postgres=f" AND {expression} BETWEEN {value} AND {value}")
    return f"{expression} = {value}{in_range}"


def group_hash(name: str, seed: int = 0) -> str:
    """PostgreSQL indexes hashes of a group's name, which can be too long for an index entry."""
    return f"hashtextextended({name}, {seed})"


def in_group(queue_id: str, group: str, table: str = "") -> str:
    """Returns the condition that a message is in a FIFO group. A dead letter has left its group
    unless it blocks it, although it keeps its `group_id`."""
    same_name = f"{table}fifo_group = {group}"
    same_hash = rarely_equal(group_hash(f"{table}fifo_group"), group_hash(group))
    # The planner would expect few rows of the hash to have the name, and so sort the whole group to
    # find its first message. It expects nearly all rows to pass the CASE.
    postgres = f"{same_hash} AND CASE WHEN {same_name} THEN 1 END IS NOT NULL"
    return f"{in_queue(queue_id, table)} AND {dialects(same_name, postgres=postgres)}"


def is_head_of(queue_id: str, group: str, table: str = "") -> str:
    """Returns the condition that a message is the head of a FIFO group."""
    hashes = (
        f"{group_hash(f'{table}fifo_group', n)} = {group_hash(group, n)} AND " for n in (0, 1)
    )
    same_name = f"{dialects('', postgres=''.join(hashes))}{table}fifo_group = {group}"
    return f"{table}queue_id = {queue_id} AND {same_name} AND {table}head = 1"


def _same_id_prefix(message_id: str, table: str) -> str:
    """PostgreSQL indexes the first 100 characters of a message id."""
    stored, wanted = f"left({table}message_id, 100)", f"left({message_id}, 100)"
    return f"{rarely_equal(stored, wanted)} AND {stored} = ANY (ARRAY[{wanted}])"


def has_message_id(message_id: str, table: str = "") -> str:
    """Returns the condition that a queued or finished message has this id. The indexes leave out
    empty ids, so the condition must exclude them too."""
    prefix = dialects("", postgres=f"{_same_id_prefix(message_id, table)} AND ")
    return f"{prefix}{table}message_id = {message_id} AND {table}message_id <> ''"


def has_listed_message_id(source: str, message_ids: str, queue_id: str) -> str:
    """Returns the condition that a row of `source` is in a queue, and has an id in a JSON list."""
    rest = f"message_id <> '' AND queue_id = {queue_id}"
    return dialects(
        f"{in_list('message_id', message_ids)} AND {rest}",
        postgres=f"""seq = ANY (ARRAY(
        SELECT seq FROM unnest(ARRAY(SELECT jsonb_array_elements_text({message_ids}::text::jsonb))) AS wanted, LATERAL (
            SELECT seq FROM {source}
             WHERE {_same_id_prefix("wanted", "")} AND message_id = wanted AND {rest} OFFSET 0) AS found))""",
    )
