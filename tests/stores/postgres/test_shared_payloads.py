"""Two subscriptions that finish one event concurrently each leave its body to the other."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

import psycopg
import pytest

import mqlite
from cli.conftest import Run, cli
from support import postgres
from support.patience import eventually, start

__all__ = ["cli"]


@pytest.fixture
def url() -> Iterator[str]:
    with postgres.borrowed_schema(reuse=True) as url:
        yield url


def count_payloads(url: str) -> int:
    return len(postgres.rows(url, "SELECT id FROM mqlite_payloads"))


def complete_concurrently(mq: Any, transaction: AbstractContextManager[Any]) -> None:
    for name in ("billing", "shipping"):
        mq.subscribe("orders", name)
    mq.send("orders", "an order")
    [first], [second] = mq.receive("billing"), mq.receive("shipping")
    with transaction as tx:
        tx.complete("billing", first.seq_number, first.lock_token)
        start(second.complete).result()


def test_the_body_is_deleted_without_the_hourly_cleanup(url: str) -> None:
    with mqlite.open(url) as mq:
        mq.maintain()  # The hourly cleanup is then not overdue.
        complete_concurrently(mq, mq.transaction())
        eventually(lambda: count_payloads(url) == 0)


def test_the_body_is_deleted_after_a_joined_transaction(url: str) -> None:
    @contextmanager
    def joined() -> Iterator[Any]:
        with psycopg.connect(postgres.server()) as connection:
            yield mq.join(connection)

    with mqlite.open(url, clock=mqlite.ManualClock()) as mq:
        complete_concurrently(mq, joined())
    assert count_payloads(url) == 0


def test_a_body_that_awaits_its_cleanup_is_no_damage(url: str, cli: Run, tmp_path: Path) -> None:
    with mqlite.open(url, clock=mqlite.ManualClock()) as mq:
        mq.create_queue("q")
        mq.send("q", "x" * 2000)
        postgres.rows(url, "INSERT INTO mqlite_payloads (body, properties) VALUES ('left', '')")
        assert mq.examine() == []
    assert cli("doctor", "--db", url).code == 0
    copy = str(tmp_path / "copy.db")
    assert cli("copy", url, copy).code == 0
    with mqlite.open(copy) as mq:
        assert mq.examine() == []
        assert [message.text for message in mq.receive("q")] == ["x" * 2000]
