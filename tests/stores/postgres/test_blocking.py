"""`block_on_dead_letter` next to other transactions."""

from __future__ import annotations

from collections.abc import Iterator

import psycopg
import pytest

import mqlite
from contract.looks import one
from contract.ways import together
from support import postgres
from support.patience import eventually, start


@pytest.fixture
def url() -> str:
    return postgres.fresh_schema()


@pytest.fixture
def mq(url: str) -> Iterator[mqlite.Embedded]:
    with mqlite.open(url, clock=mqlite.ManualClock()) as mq:
        mq.create_queue("q", block_on_dead_letter=True)
        yield mq
        assert mq.examine() == []


@pytest.mark.parametrize("purge", [False, True])
def test_a_send_from_sql_waits_only_if_the_dead_letter_outlasts_its_transaction(
    mq: mqlite.Embedded, url: str, purge: bool
) -> None:
    mq.send("q", "placed", group_id="g")
    one(mq, "q").reject()
    schema = url.rpartition("schema=")[2]
    with psycopg.connect(postgres.server()) as connection:
        connection.execute(f"SELECT {schema}.mqlite_send('q', 'canceled', group_id => 'g')")
        if purge:
            assert mq.purge("q").count == 1
    mq.maintain()
    assert [message.text for message in mq.receive("q")] == ["canceled"] * purge


def test_turning_it_off_waits_for_a_rejection_that_is_not_committed(
    mq: mqlite.Embedded, url: str
) -> None:
    for text in ("placed", "canceled"):
        mq.send("q", text, group_id="g")
    message = one(mq, "q")
    with mqlite.open(url, clock=mq.core.store.clock) as other:
        with mq.transaction() as transaction:
            transaction.reject("q", message.seq_number, message.lock_token)
            update = start(lambda: other.create_queue("q", block_on_dead_letter=False))
            eventually(lambda: postgres.rows(url, "SELECT 1 FROM pg_locks WHERE NOT granted"))
        update.result()
    assert one(mq, "q").text == "canceled"


def test_concurrent_senders_receivers_and_operators_keep_each_group_in_order(
    mq: mqlite.Embedded,
) -> None:
    count = 40
    delivered: dict[str, list[int]] = {group: [] for group in "abc"}
    rejected: set[int] = set()

    def work(number: int) -> None:
        if number < len(delivered):
            for index in range(count):
                mq.send("q", str(index), group_id=[*delivered][number])
        while any(len(each) < count for each in delivered.values()):
            for message in mq.receive("q"):
                if int(message.text) % 3 == 0 and message.seq_number not in rejected:
                    rejected.add(message.seq_number)
                    message.reject()
                else:
                    delivered[message.group_id].append(int(message.text))
                    message.complete()
            mq.redrive("q")

    together(5, work)
    assert delivered == {group: [*range(count)] for group in delivered}
