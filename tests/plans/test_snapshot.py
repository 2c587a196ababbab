"""PostgreSQL's SQL is derived by rules, so a change of wording must show what it does there."""

from __future__ import annotations

import re
import sqlite3
from contextlib import closing

from mqlite.stores.postgres import scan_floors, statements, translation
from mqlite.stores.sqlite.file.migration_ledger import apply_missing_migrations

from . import schema, snapshot
from .statements import declared, migrations


def test_the_snapshot_is_current() -> None:
    current = snapshot.FILE.read_text(encoding="utf-8") == snapshot.rendered()
    assert current, "run `make sql`, and review the changes in tests/plans/postgres.sql"


def test_the_snapshot_of_the_plans_is_current() -> None:
    current = snapshot.PLANS_FILE.read_text(encoding="utf-8") == snapshot.rendered_plans()
    assert current, "run `make sql`, and review the changes in tests/plans/sqlite_plans.txt"


def test_the_schema_file_is_current_and_builds_the_same_columns() -> None:
    text = schema.FILE.read_text(encoding="utf-8")
    assert text == schema.rendered(), "run `make sql`"
    columns = (
        "SELECT t.name, c.* FROM sqlite_master AS t, pragma_table_info(t.name) AS c ORDER BY 1, 2"
    )
    with (
        closing(sqlite3.connect(":memory:")) as from_file,
        closing(sqlite3.connect(":memory:", isolation_level=None)) as migrated,
    ):
        from_file.executescript(text)
        apply_missing_migrations(migrated, now=0)
        assert from_file.execute(columns).fetchall() == migrated.execute(columns).fetchall()


def unused(rules, texts) -> list[str]:
    """Each rule sees the output of those before it."""
    found = []
    for pattern, replacement in rules:
        changed = [re.sub(pattern, replacement, text) for text in texts]
        found += [str(pattern)] if changed == texts else []
        texts = changed
    return found


def test_every_rule_matches_a_statement() -> None:
    texts = [sql.postgres or sql.text for sql in declared().values()]
    assert unused(translation.STATEMENT_RULES, texts) == []


def test_every_rule_matches_a_migration() -> None:
    assert unused(translation.SCHEMA_RULES, [*migrations().values()]) == []


def test_every_scan_of_ready_messages_can_start_at_a_floor() -> None:
    for sql in scan_floors.QUEUE_ID_INDEX_BY_STATEMENT:
        text = scan_floors.rewrite_claim_with_floors(statements.render("s", sql).sql, 9, "s")
        assert 2 * text.count("AS span") == text.count("state = 'active' AND head = 1") > 0
