"""`block_on_dead_letter` next to 0.5.0, on its schema, and in a copy."""

import pytest

import mqlite
from mqlite.stores.factory import copy_database, examine_database
from released import test_additions
from released.test_additions import outbox, remove_additions, rows
from released.test_older_workers import running_worker, start
from support.patience import PATIENCE_S

url = test_additions.url


def run_in_0_5(folder, url, code):
    """Runs the code in 0.5.0, with the open database as `mq`."""
    (folder / "previous.py").write_text(
        "import sys, mqlite\n"
        "assert mqlite.__version__ == '0.5.0'\n"
        "with mqlite.open(sys.argv[1]) as mq:\n"
        + "".join(f"    {line.strip()}\n" for line in code.strip().splitlines())
    )
    with start("0.5.0", folder, {}, "previous.py", url) as process:
        assert process.wait(PATIENCE_S) == 0


def block(url):
    with mqlite.open(url) as mq:
        mq.create_queue("q", block_on_dead_letter=True)
        for text in ("placed", "canceled"):
            mq.send("q", text, group_id="g")
        mq.receive("q")[0].reject()


@pytest.mark.slow
def test_0_5_keeps_the_setting_and_is_usable_once_it_is_off(url, tmp_path):
    block(url)
    code = """
        mq.create_queue("q", max_delivery_count=5)
        mq.send("q", "refunded", group_id="g")
        mq.maintain()
        assert mq.receive("q") == []
    """
    run_in_0_5(tmp_path, url, code)
    with mqlite.open(url) as mq:
        [queue] = mq.list_queues()
        assert queue.config == mqlite.QueueConfig(max_delivery_count=5, block_on_dead_letter=True)
        assert mq.list_stats()[0].blocked_messages == 2
        mq.create_queue("q", block_on_dead_letter=False)
    code = """
        assert mq.examine() == []
        take = lambda: [each.text for each in mq.receive("q", mode="receive_and_delete")]
        assert (take(), take()) == (["canceled"], ["refunded"])
        mq.redrive("q")
        assert take() == ["placed"]
    """
    run_in_0_5(tmp_path, url, code)


@pytest.mark.slow
@pytest.mark.parametrize("url", ["file", "postgres"], indirect=True)
def test_doctor_repairs_a_group_whose_dead_letter_0_5_has_moved(url, tmp_path):
    block(url)
    run_in_0_5(tmp_path, url, "mq.create_queue('other')\nmq.redrive('q', target='other')")
    with mqlite.open(url) as mq:
        assert mq.examine() == ["a FIFO group has no head, or more than one: (1, 'g')"]
        mq.repair()
        assert [message.text for message in mq.receive("q")] == ["canceled"]


@pytest.mark.slow
@pytest.mark.parametrize("url", ["file"], indirect=True)
def test_an_expired_message_is_kept_if_0_5_turns_discarding_on(url, tmp_path):
    block(url)
    run_in_0_5(tmp_path, url, "mq.create_queue('q', dead_letter_on_expire=False)")
    clock = mqlite.ManualClock()
    with mqlite.open(url, clock=clock) as mq:
        mq.send("q", "mortal", group_id="other", ttl="1s")
        clock.advance(2000)
        mq.maintain()
        assert mq.list_stats()[0].blocked_groups == 2


@pytest.mark.slow
def test_turning_it_on_names_a_worker_of_0_5(tmp_path, caplog):
    path = str(tmp_path / "mq.db")
    with (
        running_worker("0.5.0", tmp_path, MQLITE_DB=path) as (_, worker_id),
        mqlite.open(path) as mq,
    ):
        mq.create_queue("existing")
        for name in ("new", "existing", "existing"):
            mq.create_queue(name, block_on_dead_letter=True)
    assert [message for message in caplog.messages if "block_on_dead_letter" in message] == [
        f"workers of an older version ignore block_on_dead_letter of queue {name!r}, so its groups"
        f" may not wait until you upgrade them: '{worker_id}' (mqlite 0.5.0)"
        for name in ("new", "existing")
    ]


@pytest.mark.parametrize("url", ["file", "postgres"], indirect=True)
@pytest.mark.costly
def test_an_outbox_sends_to_a_group_before_the_migration(url):
    with mqlite.open(url) as mq:
        mq.create_queue("q")
    remove_additions(url)
    with outbox(url) as box:
        box.send("q", "placed", group_id="g")
    with mqlite.open(url) as mq:
        assert [message.text for message in mq.receive("q")] == ["placed"]


@pytest.mark.parametrize("url", ["file", "postgres"], indirect=True)
def test_what_an_outbox_sends_to_a_blocked_group_waits(url):
    block(url)
    with outbox(url) as box:
        box.send("q", "refunded", group_id="g")
    with mqlite.open(url) as mq:
        mq.maintain()
        assert mq.receive("q") == []
        assert mq.list_stats()[0].blocked_messages == 2


def test_a_copy_keeps_the_setting_and_the_block(url, tmp_path):
    source = str(tmp_path / "source.db")
    block(source)
    copy_database(source, url, lambda *_: None)
    assert examine_database(url).problems == []
    with mqlite.open(url) as mq:
        assert mq.list_queues()[0].config.block_on_dead_letter
        assert mq.receive("q") == []
        mq.purge("q")
        assert [message.text for message in mq.receive("q")] == ["canceled"]


def test_doctor_keeps_a_block_unless_the_setting_is_lost(url):
    block(url)
    with mqlite.open(url) as mq:
        mq.repair()
        assert (mq.examine(), mq.receive("q")) == ([], [])
    rows(url, "DELETE FROM mqlite_blocking_queues RETURNING queue_id")
    assert examine_database(url).problems == ["a dead letter is in a FIFO group: (1,)"]
    with mqlite.open(url) as mq:
        mq.repair()
        assert [message.text for message in mq.receive("q")] == ["canceled"]
