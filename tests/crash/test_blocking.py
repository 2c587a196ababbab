"""With `block_on_dead_letter`, no message overtakes an earlier one of its group, whenever a process dies."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

import mqlite

from .conftest import ROUNDS, reopened
from .killing import Child

GROUPS = 8


def fill(path: Path, each: int) -> dict[str, list[int]]:
    """Returns the sequence numbers of each group. A message's first failure is its last."""
    with mqlite.open(str(path)) as mq:
        mq.create_queue("q", lock_duration="1h", max_delivery_count=1, block_on_dead_letter=True)
        return {
            group: mq.send_batch("q", [mqlite.OutMessage(body=b"", group_id=group)] * each)
            for group in map(str, range(GROUPS))
        }


def test_a_message_that_dies_with_its_holder_blocks_its_group(database: Path) -> None:
    sent = fill(database, 3)
    with Child("hold_locks", database, "with all locks") as child:
        child.hear_until_held()
        child.kill()
    with reopened(database) as mq:
        assert mq.receive("q") == []
        [stats] = mq.list_stats()
        assert (stats.blocked_groups, stats.blocked_messages) == (GROUPS, 2 * GROUPS)
        mq.redrive("q")
        first = mq.receive("q", max_messages=100)
        assert [message.seq_number for message in first] == [seqs[0] for seqs in sent.values()]


@pytest.mark.parametrize("moment", ["", "COMMIT"])
def test_each_group_is_delivered_in_order_through_failures_redrives_and_kills(
    moment: str, database: Path, chance: random.Random
) -> None:
    sent = fill(database, 150 * ROUNDS)
    claims: list[list[object]] = []
    dead_count = 0
    for _ in range(2 * ROUNDS):
        with Child("fail_and_redrive", database, moment) as child:
            if moment:
                child.hear_until_held()
            else:
                child.hear(chance.randrange(30, 150))
            child.kill()
        claims += child.said("claimed")
        with reopened(database) as mq:
            dead_count += mq.stats("q").dead_lettered
    assert dead_count
    with reopened(database) as mq:
        mq.redrive("q")
        while messages := mq.receive("q", max_messages=GROUPS):
            claims += [[message.group_id, message.seq_number] for message in messages]
            mq.complete_batch("q", messages)
        assert mq.stats("q").total == 0
    for group, seqs in sent.items():
        delivered = [seq for of_group, seq in claims if of_group == group]
        assert delivered == sorted(delivered)
        assert [*dict.fromkeys(delivered)] == seqs
