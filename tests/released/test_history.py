"""A topic's history next to 0.5.0, and in a copy."""

import pytest

import mqlite
from mqlite.stores.factory import copy_database
from released import test_additions
from released.test_blocking import run_in_0_5
from released.test_older_workers import running_worker

url = test_additions.url
BODIES = ["small", "x" * 5000]


def fill(url):
    with mqlite.open(url) as mq:
        mq.create_topic("orders", retain="7d")
        mq.subscribe("orders", "billing")
        mq.publish_batch("orders", BODIES)


def assert_replayable(url):
    with mqlite.open(url) as mq:
        mq.subscribe("orders", "late", since="1h")
        assert [each.text for each in mq.peek("late")] == BODIES
        assert mq.examine() == []


@pytest.mark.slow
def test_0_5_does_not_destroy_a_history(url, tmp_path):
    fill(url)
    code = """
        mq.complete_batch("billing", mq.receive("billing", max_messages=9))
        mq.create_topic("orders")
        mq.unsubscribe("orders", "billing")
        mq.maintain()
        assert mq.examine() == []
        mq.repair()
    """
    run_in_0_5(tmp_path, url, code)
    assert_replayable(url)


@pytest.mark.slow
@pytest.mark.parametrize("url", ["file", "postgres"], indirect=True)
def test_a_copy_has_the_history(url, tmp_path):
    fill(url)
    copy_database(url, str(tmp_path / "copy.db"), lambda *_: None)
    assert_replayable(str(tmp_path / "copy.db"))


@pytest.mark.slow
def test_setting_retain_names_a_worker_of_0_5(tmp_path, caplog):
    path = str(tmp_path / "mq.db")
    with (
        running_worker("0.5.0", tmp_path, MQLITE_DB=path) as (_, worker_id),
        mqlite.open(path) as mq,
    ):
        mq.create_topic("orders", retain="1d")
    assert worker_id in caplog.text
