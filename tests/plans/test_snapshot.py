"""PostgreSQL's SQL is derived by rules, so a change of wording must show what it does there."""

from __future__ import annotations

import re

from mqlite.stores.postgres import scan_floors, statements, translation

from . import snapshot
from .statements import declared, migrations


def test_the_snapshot_is_current() -> None:
    current = snapshot.FILE.read_text(encoding="utf-8") == snapshot.rendered()
    assert current, "run `make sql`, and review the changes in tests/plans/postgres.sql"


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
        assert text.count("AS span") == text.count("state = 'active' AND head = 1") > 0
