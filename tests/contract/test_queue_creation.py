"""A program that creates its queues at each start, next to an operator who changes them."""

import pytest

import mqlite
from contract.looks import MINUTE, info

CHANGES = {
    "lock_duration": "5m",
    "max_delivery_count": 50,
    "default_ttl": "90s",
    "dead_letter_on_expire": False,
    "dedup_window": "1h",
    "ordering_mode": "group_fifo",
    "dlq_max_age": None,
    "dlq_max_count": 7,
    "dlq_max_bytes": None,
}


def test_without_an_update_only_a_missing_queue_gets_the_settings(mq, caplog):
    mq.create_queue("audit", lock_duration="1m", update=False)
    assert info(mq, "audit").config.lock_duration_ms == MINUTE
    mq.update_queue("audit", **CHANGES)
    changed = info(mq, "audit")
    mq.create_queue("audit", lock_duration="1m", update=False)
    assert info(mq, "audit") == changed
    assert not caplog.messages


def test_without_an_update_conflicts_and_bad_arguments_are_still_refused(mq):
    mq.create_queue("audit")
    mq.subscribe("orders", "billing")
    mq.create_queue("billing", kind="subscription", update=False)
    for name, kind in ("billing", "queue"), ("orders", "queue"), ("audit", "subscription"):
        with pytest.raises(mqlite.NameConflict):
            mq.create_queue(name, kind=kind, update=False)
    for arguments in {"update": "no"}, {"update": False, "lock_duraton": "1m"}:
        with pytest.raises(mqlite.InvalidArgument):
            mq.create_queue("audit", **arguments)


def test_a_reset_logs_one_warning_whose_values_undo_it(mq, caplog):
    mq.create_queue("audit", **CHANGES)
    mq.create_queue("audit")
    mq.create_queue("audit")
    assert info(mq, "audit").config == mqlite.QueueConfig()
    [warning] = caplog.messages
    assert ", ".join(f"{name}={value!r}" for name, value in sorted(CHANGES.items())) in warning
    assert "update=False" in warning
    assert "update_queue" in warning


def test_the_reset_of_unlimited_attempts_shares_that_warning(mq, caplog):
    mq.create_queue("audit", max_delivery_count=1_000_000)
    mq.create_queue("audit")
    [warning] = caplog.messages
    assert "had max_delivery_count=1000000;" in warning
    assert "run: mqlite create-queue audit --max-delivery 1000000" in warning


def test_an_update_that_resets_nothing_logs_nothing(mq, caplog):
    mq.create_queue("audit", lock_duration="1m", retry_initial_delay="2s", max_counts="failures")
    for lease in "1m", "2m", "30s":
        mq.create_queue("audit", lock_duration=lease)
    mq.create_queue("audit")
    assert not caplog.messages
