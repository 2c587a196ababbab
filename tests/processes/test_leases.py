"""The leases of a dead process are reclaimed; those of a living one never are."""

from __future__ import annotations

import shutil

import pytest

import mqlite
from processes.others import write_lock
from support.patience import eventually


def holder_of_one(other):
    holder = other().open()
    holder.run("mq.send('q', 'x'); [message] = mq.receive('q')")
    return holder


def test_a_waiting_receiver_gets_what_a_killed_process_held(mq, other):
    survivor, killed = holder_of_one(other), holder_of_one(other)
    mq.receive("q")
    killed.kill()
    [message] = mq.receive("q", max_messages=2, wait="20s")
    assert (message.seq_number, message.delivery_count) == (2, 2)
    survivor.run("message.complete()")


def test_a_new_process_reclaims_them_at_its_first_receive(mq, path, other):
    holder_of_one(other).kill()
    other().open()  # a producer, which must not hide the death by taking the slot
    with mqlite.open(path) as newcomer:
        assert len(newcomer.receive("q")) == 1


def test_a_suspended_process_keeps_its_leases(mq, path, other):
    holder_of_one(other).suspend()
    mq.maintain()
    mq.close()
    with mqlite.open(path) as again:
        assert again.receive("q") == []


@pytest.mark.parametrize("deleted", ["*.lock", "*-state", "*-p*", "*.owner", "all"])
def test_deleting_companion_files_ends_no_lease(mq, path, other, deleted):
    holder = holder_of_one(other)
    holder.suspend()
    mq.close()
    for pattern in ["*.lock", "*-state", "*-p*", "*.owner"] if deleted == "all" else [deleted]:
        for file in path.parent.glob(pattern):
            file.unlink()
    with mqlite.open(path) as again:
        assert again.receive("q") == []


def test_deleted_companion_files_are_made_anew(mq, path, other):
    holder = holder_of_one(other)
    for pattern in ("*.lock", "*-state", "*-p*", "*.owner"):
        for file in path.parent.glob(pattern):
            file.unlink()
    eventually(lambda: len([*path.parent.glob("*.sock")]) == 1)
    holder.kill()
    eventually(lambda: mq.stats("q").active == 1 or mq.maintain())


def test_a_process_that_copies_its_folder_keeps_its_leases(mq, path, other, tmp_path_factory):
    mq.send("q", "x")
    [message] = mq.receive("q")
    skip = shutil.ignore_patterns("*.sock")
    shutil.copytree(path.parent, tmp_path_factory.mktemp("copy"), ignore=skip, dirs_exist_ok=True)
    assert other().open().value("len(mq.receive('q'))") == 0
    message.complete()


def test_a_command_may_receive_next_to_an_application_and_another_complete(mq, other):
    first = holder_of_one(other)
    lease = first.value("[message.seq_number, message.lock_token]")
    first.run("mq.close()")
    first.kill()
    mq.maintain()
    other().open().run(f"mq.complete('q', *{lease})")
    assert mq.stats("q").total == 0


def test_the_leases_of_a_brokers_clients_outlive_the_broker(mq, other):
    mq.send("q", "x")
    broker = other().open()
    broker.run("serving = mq.serving(tokens=['broker-token']); url = serving.__enter__()")
    with mqlite.connect(broker.value("url"), token="broker-token") as client:
        [message] = client.receive("q")
    broker.kill()
    mq.maintain()
    mq.complete("q", message.seq_number, message.lock_token)


def test_no_worker_is_listed_as_dead_while_a_transaction_blocks_heartbeats(path):
    clock = mqlite.ManualClock()
    seen = []
    with mqlite.open(path, clock=clock) as mq:
        mq.create_queue("q", lock_duration="1m")
        mq.send("q", "x")
        receiver = mq.receiver("q")

        def handle(message):
            try:
                eventually(mq.list_workers)
                with write_lock(path):
                    clock.advance(30_000)
                    eventually(lambda: mq.list_workers()[0].state == "running")
                    seen.append(clock.now() - mq.list_workers()[0].last_heartbeat_ms)
            finally:
                receiver.stop()

        receiver.run(handle)
    assert seen == [30_000]
