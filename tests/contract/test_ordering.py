"""Which messages block which in the three ordering modes."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from contract.looks import MINUTE, SECOND, bodies, counts, one, seqs
from contract.ways import RECLAIMED_ON_OPEN, World
from mqlite import OutMessage
from mqlite.api.messages import Message
from mqlite.queue import MQ
from mqlite.requests.resumable import Park
from support.patience import start

MODES = ["standard", "group_fifo"]


def grouped(*pairs: tuple[str, str]) -> list[OutMessage]:
    return [OutMessage(body=body.encode(), group_id=group) for group, body in pairs]


@pytest.mark.parametrize("mode", MODES)
def test_the_second_of_a_group_waits_for_the_first(mq: MQ, mode: str) -> None:
    mq.create_queue("q", ordering_mode=mode)
    mq.send_batch("q", grouped(("g", "1"), ("g", "2")))
    first = one(mq, "q")
    assert mq.receive("q") == []
    first.complete()
    assert one(mq, "q").body == b"2"


@pytest.mark.parametrize("mode", MODES)
def test_groups_are_in_flight_side_by_side(mq: MQ, mode: str) -> None:
    mq.create_queue("q", ordering_mode=mode)
    mq.send_batch("q", grouped(("a", "a1"), ("a", "a2"), ("b", "b1")))
    assert bodies(mq.receive("q", max_messages=10)) == [b"a1", b"b1"]


def test_ungrouped_messages_pass_blocked_groups(mq: MQ) -> None:
    mq.create_queue("q")
    mq.send_batch("q", grouped(("g", "1"), ("g", "2"), ("", "free1"), ("", "free2")))
    assert bodies(mq.receive("q", max_messages=10)) == [b"1", b"free1", b"free2"]


def test_a_peek_lock_batch_holds_one_message_of_a_group(mq: MQ) -> None:
    mq.create_queue("q", ordering_mode="group_fifo")
    mq.send_batch("q", grouped(("a", "a1"), ("b", "b1"), ("a", "a2"), ("b", "b2")))
    first = mq.receive("q", max_messages=10)
    assert bodies(first) == [b"a1", b"b1"]
    first[1].complete()
    assert bodies(mq.receive("q", max_messages=10)) == [b"b2"]


def test_strict_fifo_has_one_message_in_flight_whatever_its_group(mq: MQ) -> None:
    mq.create_queue("q", ordering_mode="strict_fifo")
    sent = mq.send_batch("q", grouped(("a", "1"), ("b", "2"), ("", "3")))
    received = []
    for _ in sent:
        [message] = mq.receive("q", max_messages=10)
        assert mq.receive("q", max_messages=10) == []
        received.append(message)
        message.complete()
    assert seqs(received) == sent


def test_a_receive_and_delete_batch_holds_several_of_one_group_in_order(mq: MQ) -> None:
    mq.create_queue("q", ordering_mode="group_fifo")
    mq.send_batch("q", grouped(("a", "a1"), ("b", "b1"), ("a", "a2"), ("a", "a3"), ("b", "b2")))
    taken = mq.receive("q", max_messages=4, mode="receive_and_delete")
    assert bodies(taken) == [b"a1", b"b1", b"a2", b"a3"]
    assert bodies(mq.peek("q")) == [b"b2"]


def test_a_strict_receive_and_delete_batch_is_full(mq: MQ) -> None:
    mq.create_queue("q", ordering_mode="strict_fifo")
    mq.send_batch("q", [b"%d" % n for n in range(5)])
    taken = mq.receive("q", max_messages=4, mode="receive_and_delete")
    assert bodies(taken) == [b"0", b"1", b"2", b"3"]


def test_receive_and_delete_stops_at_a_locked_head(mq: MQ) -> None:
    mq.create_queue("q", ordering_mode="group_fifo")
    mq.send_batch("q", grouped(("a", "a1"), ("a", "a2"), ("b", "b1")))
    one(mq, "q")
    assert bodies(mq.receive("q", max_messages=9, mode="receive_and_delete")) == [b"b1"]


def test_a_deferred_ungrouped_message_blocks_no_other(mq: MQ) -> None:
    mq.create_queue("q")
    mq.send_batch("q", [b"1", b"2"])
    one(mq, "q").defer()
    assert one(mq, "q").body == b"2"


@pytest.mark.parametrize("mode", MODES)
def test_a_deferred_head_blocks_only_its_group(mq: MQ, mode: str) -> None:
    mq.create_queue("q", ordering_mode=mode)
    sent = mq.send_batch("q", grouped(("a", "a1"), ("a", "a2"), ("b", "b1")))
    one(mq, "q").defer()
    assert bodies(mq.receive("q", max_messages=10)) == [b"b1"]
    [deferred] = mq.receive_deferred("q", [sent[0]])
    deferred.complete()
    assert bodies(mq.receive("q", max_messages=10)) == [b"a2"]


def test_a_deferred_head_blocks_a_strict_queue(mq: MQ) -> None:
    mq.create_queue("q", ordering_mode="strict_fifo")
    sent = mq.send_batch("q", [b"1", b"2"])
    one(mq, "q").defer()
    assert mq.receive("q") == []
    mq.receive_deferred("q", [sent[0]])[0].complete()
    assert one(mq, "q").body == b"2"


@pytest.mark.parametrize("mode", ["standard", "group_fifo", "strict_fifo"])
def test_an_expired_head_blocks_until_the_sweep_and_then_comes_first(
    world: World, mode: str
) -> None:
    mq = world.mq
    mq.create_queue("q", ordering_mode=mode)
    mq.send_batch("q", grouped(("g", "1"), ("g", "2")))
    one(mq, "q")
    world.clock.advance(MINUTE)
    assert mq.receive("q", max_messages=10) == []
    world.maintain()
    [again] = mq.receive("q", max_messages=10)
    assert (again.body, again.delivery_count) == (b"1", 2)


@pytest.mark.parametrize("mode", ["standard", "group_fifo", "strict_fifo"])
def test_a_head_abandoned_with_a_delay_blocks_its_group(world: World, mode: str) -> None:
    mq = world.mq
    mq.create_queue("q", ordering_mode=mode)
    mq.send_batch("q", grouped(("g", "1"), ("g", "2")))
    one(mq, "q").abandon(delay="10s")
    assert mq.receive("q", max_messages=10) == []
    world.later(10 * SECOND)
    [again] = mq.receive("q", max_messages=10)
    assert (again.body, again.delivery_count) == (b"1", 2)


@pytest.mark.parametrize("mode", ["standard", "group_fifo", "strict_fifo"])
def test_an_abandoned_head_comes_first_again(mq: MQ, mode: str) -> None:
    mq.create_queue("q", ordering_mode=mode)
    mq.send_batch("q", grouped(("g", "1"), ("g", "2")))
    one(mq, "q").abandon()
    assert bodies(mq.receive("q", max_messages=10)) == [b"1"]


def test_a_scheduled_message_blocks_later_ones_of_its_group_only(world: World) -> None:
    mq = world.mq
    mq.create_queue("q", ordering_mode="group_fifo")
    mq.send("q", b"a1", group_id="a")
    mq.send("q", b"a2", group_id="a", at=world.at(10 * SECOND))
    mq.send("q", b"a3", group_id="a")
    mq.send("q", b"b1", group_id="b")
    first = mq.receive("q", max_messages=10)
    assert bodies(first) == [b"a1", b"b1"]
    first[0].complete()
    assert mq.receive("q", max_messages=10) == []
    world.later(10 * SECOND)
    assert bodies(mq.receive("q", max_messages=10)) == [b"a2"]


def test_a_scheduled_message_blocks_a_strict_queue(world: World) -> None:
    mq = world.mq
    mq.create_queue("q", ordering_mode="strict_fifo")
    scheduled = mq.send("q", b"1", at=world.at(10 * SECOND))
    mq.send("q", b"2")
    assert mq.receive("q") == []
    mq.cancel("q", scheduled)
    assert one(mq, "q").body == b"2"


@pytest.mark.parametrize("mode", ["standard", "group_fifo", "strict_fifo"])
def test_a_dead_letter_never_blocks(mq: MQ, mode: str) -> None:
    mq.create_queue("q", ordering_mode=mode)
    mq.send_batch("q", grouped(("g", "1"), ("g", "2")))
    one(mq, "q").reject()
    assert one(mq, "q").body == b"2"


@pytest.mark.parametrize("mode", ["standard", "group_fifo", "strict_fifo"])
@pytest.mark.parametrize("discard", [False, True], ids=["dead-letter", "discard"])
def test_an_expired_active_head_is_stepped_over_by_the_claim(
    world: World, mode: str, discard: bool
) -> None:
    mq = world.mq
    mq.create_queue("q", ordering_mode=mode, dead_letter_on_expire=not discard)
    mq.send("q", b"1", group_id="g", ttl="5s")
    mq.send("q", b"2", group_id="g")
    world.clock.advance(5 * SECOND)
    assert bodies(mq.receive("q", max_messages=10)) == [b"2"]


def test_ungrouped_messages_in_a_group_fifo_queue_do_not_block_each_other(mq: MQ) -> None:
    mq.create_queue("q")
    mq.send_batch("q", grouped(("", "1"), ("", "2"), ("g", "g1"), ("g", "g2")))
    mq.create_queue("q", ordering_mode="group_fifo")
    assert bodies(mq.receive("q", max_messages=10)) == [b"1", b"2", b"g1"]


def test_switching_to_strict_fifo_orders_the_existing_messages(mq: MQ) -> None:
    mq.create_queue("q")
    mq.send_batch("q", grouped(("", "1"), ("g", "2"), ("h", "3")))
    locked = one(mq, "q")
    mq.create_queue("q", ordering_mode="strict_fifo")
    assert mq.receive("q", max_messages=10) == []
    locked.complete()
    assert bodies(mq.receive("q", max_messages=10)) == [b"2"]


def test_switching_away_from_strict_fifo_unblocks_the_existing_messages(mq: MQ) -> None:
    mq.create_queue("q", ordering_mode="strict_fifo")
    mq.send_batch("q", grouped(("g", "1"), ("g", "2"), ("h", "3"), ("", "4")))
    one(mq, "q")
    mq.create_queue("q", ordering_mode="standard")
    assert bodies(mq.receive("q", max_messages=10)) == [b"3", b"4"]


def test_dead_letters_block_nothing_after_a_change_of_mode(mq: MQ) -> None:
    mq.create_queue("q", ordering_mode="strict_fifo")
    mq.send_batch("q", grouped(("g", "1"), ("g", "2")))
    one(mq, "q").reject()
    mq.create_queue("q", ordering_mode="group_fifo")
    mq.create_queue("q", ordering_mode="strict_fifo")
    assert counts(mq, "q") == {"active": 1, "dead_lettered": 1}
    assert one(mq, "q").body == b"2"


def test_a_redriven_message_goes_to_the_front_of_its_group(mq: MQ) -> None:
    mq.create_queue("q", ordering_mode="group_fifo")
    mq.send_batch("q", grouped(("g", "1"), ("g", "2"), ("g", "3")))
    one(mq, "q").reject()
    mq.redrive("q")
    first = one(mq, "q")
    assert first.body == b"1"
    assert mq.receive("q") == []
    first.complete()
    assert one(mq, "q").body == b"2"


def test_a_redrive_before_a_locked_head_takes_its_place_without_touching_it(mq: MQ) -> None:
    mq.create_queue("q", ordering_mode="group_fifo")
    mq.send_batch("q", grouped(("g", "1"), ("g", "2")))
    one(mq, "q").reject()
    second = one(mq, "q")
    mq.redrive("q")
    second.complete()
    first = one(mq, "q")
    assert (first.body, second.body) == (b"1", b"2")
    first.abandon()
    assert one(mq, "q").body == b"1"


def both_out(mq: MQ, deliveries: int) -> list[Message]:
    """The first two of a group of three, both out for the last time: the queue became strict while
    they were out. The second has one delivery left where `deliveries` is more than one."""
    mq.create_queue("q", max_delivery_count=deliveries)
    mq.send_batch("q", ["1", "2", "3"])
    for _ in range(deliveries - 1):
        one(mq, "q").abandon()
    held = mq.receive("q", max_messages=2)
    mq.create_queue("q", ordering_mode="strict_fifo", max_delivery_count=deliveries)
    return held


def test_a_group_continues_when_two_last_deliveries_expire_together(world: World) -> None:
    both_out(world.mq, deliveries=1)
    with world.wakes("q") as woken:
        world.later(30 * SECOND)
    assert sum(woken) == 2  # The end of each lease can free the group.
    assert one(world.mq, "q").body == b"3"


@RECLAIMED_ON_OPEN
def test_a_group_continues_when_two_of_its_leases_are_reclaimed_on_open(world: World) -> None:
    both_out(world.owner, deliveries=1)
    assert one(world.reopen(), "q").body == b"3"


def test_a_receiver_wakes_when_a_message_becomes_head_after_another_ends(world: World) -> None:
    both_out(world.mq, deliveries=2)
    with world.wakes("q") as woken:
        world.later(30 * SECOND)
    assert sum(woken) == 2  # The end of each lease can free the group.
    assert one(world.mq, "q").body == b"2"


@pytest.mark.parametrize("backwards", [False, True])
def test_a_group_continues_when_two_of_its_messages_complete_in_one_batch(
    mq: MQ, backwards: bool
) -> None:
    held = both_out(mq, deliveries=1)
    assert all(slot.ok for slot in mq.complete_batch("q", held[::-1] if backwards else held))
    assert one(mq, "q").body == b"3"


def test_groups_stay_in_order_over_many_rounds_of_abandon_and_complete(mq: MQ) -> None:
    mq.create_queue("q", ordering_mode="group_fifo", max_delivery_count=1000)
    groups = ["a", "b", "c"]
    mq.send_batch("q", grouped(*((group, f"{group}{n}") for n in range(6) for group in groups)))
    done: dict[str, list[bytes]] = {group: [] for group in groups}
    rounds = 0
    while batch := mq.receive("q", max_messages=10):
        for message in batch:
            rounds += 1
            if rounds % 3 == 0:
                message.abandon()
            else:
                message.complete()
                done[message.group_id].append(message.body)
    for group, completed in done.items():
        assert completed == [f"{group}{n}".encode() for n in range(6)]


def overtake(mq: MQ, queue: str = "q", mode: str = "group_fifo") -> Message:
    """Redrives message "1" while "2" of its group is leased, and returns "2"."""
    mq.create_queue(queue, ordering_mode=mode, lock_duration="10s")
    mq.send_batch(queue, grouped(("g", "1"), ("g", "2")))
    one(mq, queue).reject()
    running = one(mq, queue)
    mq.redrive(queue)
    return running


def test_a_redriven_message_waits_for_the_running_one_of_its_group(mq: MQ) -> None:
    for mode in (*MODES, "strict_fifo"):
        running = overtake(mq, mode, mode)
        for how in ({}, {"max_messages": 5}, {"mode": "receive_and_delete"}, {"attempt_id": "a"}):
            assert mq.receive(mode, **how) == []
        assert mq.wait_for_messages([mode]) == []
        hold = mq.peek(mode)[0].hold
        assert (hold.reason, hold.seq_number) == ("behind", running.seq_number)
        mq.send(mode, "other", group_id="h")
        assert bodies(mq.receive(mode)) == ([] if mode == "strict_fifo" else [b"other"])
        running.abandon()
        assert bodies(mq.receive(mode, max_messages=5)) == [b"1"]


def test_every_end_of_the_running_lease_wakes_a_receiver(world: World) -> None:
    mq, waiter = world.mq, world.connect()
    endings: dict[str, Callable[[Message], object]] = {
        "complete": lambda running: running.complete(),
        "batch": lambda running: mq.complete_batch("batch", [running]),
        "abandon": lambda running: running.abandon("1h"),
        "release": lambda running: running.release(),
        "release later": lambda running: running.release("1h"),
        "reject": lambda running: running.reject(),
        "defer": lambda running: running.defer(),
        "cancel": lambda running: mq.cancel("cancel", running.seq_number, force=True),
        "expire": lambda _: world.later(10 * SECOND),
    }
    for queue, end in endings.items():
        running = overtake(mq, queue)
        polling = start(waiter.receive, queue, wait="20s")
        world.until_waiting(queue)
        end(running)
        assert bodies(polling.result()) == [b"1"], queue


def test_a_retried_job_waits_for_the_running_one_of_its_group(mq: MQ, world: World) -> None:
    mq.create_queue("q")
    first, _ = (mq.enqueue("q", body, group_id="g") for body in "12")
    one(mq, "q").reject()
    running = one(mq, "q")
    mq.retry_job(first)
    assert mq.receive("q") == []
    lease = {"seq_number": running.seq_number, "lock_token": running.lock_token}
    with world.wakes("q") as woken:
        mq.do(Park(queue="q", kind="wait", name="signal", **lease))
    assert woken == [1]
    assert one(mq, "q").body == b"1"


def test_deferred_messages_of_a_group_run_one_at_a_time(mq: MQ) -> None:
    second = overtake(mq)
    second.defer()
    first = one(mq, "q")
    both = seqs([second, first])
    assert mq.receive_deferred("q", both) == []
    first.defer()
    [second] = mq.receive_deferred("q", both[:1])
    assert mq.receive_deferred("q", both) == []
    second.defer()
    assert bodies(mq.receive_deferred("q", both)) == [b"1"]


def test_a_queue_that_becomes_strict_waits_for_all_running_messages(mq: MQ) -> None:
    mq.create_queue("q")
    mq.send_batch("q", ["1", "2", "3"])
    running = mq.receive("q", max_messages=3)
    mq.create_queue("q", ordering_mode="strict_fifo")
    for message in running:
        assert mq.receive("q") == []
        message.release()
    assert one(mq, "q").body == b"1"
