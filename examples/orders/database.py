"""Each subscriber keeps its data in an SQLite file of its own."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager


@contextmanager
def transaction(path: str, schema: str) -> Iterator[sqlite3.Connection]:
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript(schema)
        with connection:
            yield connection
