"""Each caller has a way to keep dead letters forever, and a refusal names it."""

import pytest

import mqlite


def test_a_negative_age_of_dead_letters_means_no_limit_or_names_none(mq, cli):
    for refused in (
        lambda: mq.create_queue("q", dlq_max_age=-1),
        lambda: mq.update_queue("q", dlq_max_age=-1),
        lambda: mqlite.Workers().subscriber("events", "audit", dlq_max_age=-1),
        lambda: mqlite.open(":memory:", dlq_max_age=-1),
    ):
        with pytest.raises(mqlite.InvalidArgument, match="got -1; for no limit, use None"):
            refused()
    mq.create_queue("q", dlq_max_age=None)
    mqlite.open(":memory:", dlq_max_age=None).close()
    # A shell cannot pass None, so the command accepts -1.
    assert cli("create-queue", "shell", "--dlq-max-age=-1").code == 0
    assert [queue.config.dlq_max_age_ms for queue in mq.list_queues()] == [-1, -1]
