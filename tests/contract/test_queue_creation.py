"""A program that creates its queues at each start, next to an operator who changes them."""

import pytest
from msgspec.structs import replace

import mqlite
from contract.looks import MINUTE, info
from mqlite.requests.queues import create_if_missing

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


def test_an_update_changes_only_the_settings_that_it_names(mq, caplog):
    mq.create_queue("audit", max_counts="deliveries", **CHANGES)
    before = info(mq, "audit").config
    mq.create_queue("audit")
    mq.create_queue("audit", default_ttl=0)
    assert info(mq, "audit").config == replace(before, default_ttl_ms=0)
    assert not caplog.messages


def test_automatic_creation_keeps_a_queue_that_has_appeared_meanwhile(mq):
    mq.create_queue("audit", **CHANGES)
    before = info(mq, "audit")
    mq.do(next(create_if_missing("audit", lock_duration="1s")))
    assert info(mq, "audit") == before


def test_an_update_that_resets_nothing_logs_nothing(mq, caplog):
    mq.create_queue("audit", lock_duration="1m", retry_initial_delay="2s", max_counts="failures")
    for lease in "1m", "2m", "30s":
        mq.create_queue("audit", lock_duration=lease)
    mq.create_queue("audit")
    assert not caplog.messages
