"""Seeded event sequences for a claim's states and for the dispatcher, with a manual clock and no threads."""

import random
from collections import Counter

import pytest

import mqlite
from mqlite.api.messages import BaseMessage
from mqlite.embedded.worker_wakeups import StoreWakeups
from mqlite.receiver.dispatcher.run_loop import Dispatcher
from mqlite.receiver.options import PoolSettings, validate_receiver_options
from mqlite.receiver.outcomes import COMPLETE, RELEASE, Abandon
from mqlite.receiver.state import Claim, ClaimState, LaneGroup, QueueLane
from support import insight

FINAL = (ClaimState.SETTLED, ClaimState.LOST)


@pytest.mark.parametrize("seed", range(5))
def test_a_claim_is_settled_once_and_never_after_its_lease(seed):
    rng, reached = random.Random(seed), set()
    for _ in range(200):
        clock, told, waited = mqlite.ManualClock(), [], []
        claim = Claim(BaseMessage(queue="q", lease_deadline=1.0, lease_ms=1000), clock)
        claim.on_lost, waiting = told.append, 0
        for _ in range(12):
            before, expired = claim.state, clock.elapsed() >= claim.deadline
            could_hold = before is ClaimState.HELD and not expired and not claim.taken_from_handler
            match rng.choice(
                [
                    "hold",
                    "hold",
                    "forfeit",
                    "confirm_settlement",
                    "abort_settlement",
                    "give_up_settlement",
                    "mark_lost",
                    "cancel",
                    "time",
                    "wait",
                ]
            ):
                case "hold":
                    assert claim.try_begin_settlement() == could_hold
                case "forfeit":
                    assert claim.take_from_handler(RELEASE) == could_hold
                    assert claim.lost or not could_hold
                case "time":
                    clock.advance(rng.randrange(600))
                case "wait" if len(waited) == waiting:
                    waits = claim.call_when_settlement_ends(
                        lambda c=claim, w=waited: w.append(c.state)
                    )
                    assert waits == (before is ClaimState.SETTLING)
                    waiting += waits
                case "mark_lost" | "cancel" as event:
                    assert getattr(claim, event)() == (before is ClaimState.HELD)
                case "confirm_settlement" | "abort_settlement" | "give_up_settlement" as event:
                    getattr(claim, event)()
                    assert (claim.state is not before) == (before is ClaimState.SETTLING)
            assert claim.state is before or before not in FINAL
            assert len(waited) == waiting or claim.state is ClaimState.SETTLING
            reached.add((before, claim.state))
        assert len(told) <= (claim.state is ClaimState.LOST)
    assert len({pair for pair in reached if pair[0] is not pair[1]}) == 5


class Executor:
    """Holds batches until the test begins and ends them."""

    runs_in_dispatcher_process = is_awaiting_process_exit = False

    def __init__(self, clock):
        self.clock, self.waiting, self.running = clock, [], []

    def make_claims(self, lane, messages):
        return [Claim(message, self.clock) for message in messages]

    def start(self, batches):
        self.waiting += batches

    def withdraw_unstarted(self, batches):
        taken = [batch for batch in batches if batch in self.waiting]
        self.waiting = [batch for batch in self.waiting if batch not in taken]
        return taken

    def time_out(self, batch):
        assert self.clock.elapsed() >= batch.began_at + batch.timeout_ms
        self.end(batch, Abandon())

    def end(self, batch, outcome):
        self.running.remove(batch)
        assert self.run.end_attempt(batch)
        self.run.submit_outcomes(batch, [(claim, outcome) for claim in batch.claims])

    def begin_what_fits(self):
        for batch in [*self.waiting]:
            lane = batch.lane
            if len(self.running) < lane.group.max_running and (
                sum(each.lane is lane for each in self.running) < lane.concurrency
            ):
                self.waiting.remove(batch)
                self.running.append(batch)
                assert self.run.begin_attempt(batch)

    def running_batches_by_pid(self):
        return {}

    def report_starts(self):
        pass


class Simulation:
    """Runs the timers of a dispatcher's three threads on the test's own."""

    def __init__(self, mq, rng):
        self.mq, self.rng = mq, rng
        self.sent, self.completed, self.errors = [], Counter(), []
        pool = PoolSettings(rng.choice([0, 0, 2]), rng.random() < 0.2)
        settings = [self.declare(queue) for queue in "abcd"[: rng.randint(1, 4)]]
        self.executors = [Executor(mq.clock) for _ in range(rng.randint(1, 3))]
        groups = [
            LaneGroup([QueueLane(s, pool) for s in settings], pool, e) for e in self.executors
        ]
        self.run = Dispatcher(mq, groups)
        for executor in self.executors:
            executor.run = self.run
        self.run.set_paused(groups[0], False)

    def declare(self, queue):
        self.mq.create_queue(queue, lock_duration="3s", max_delivery_count=1000)
        options = {"concurrency": self.rng.randint(1, 3), "timeout": self.rng.choice([None, 2])}
        if self.rng.random() < 0.25:
            options |= {"batch": 3, "batch_wait": "300ms"}
        return validate_receiver_options(
            queue, options | {"on_error": lambda e, _: self.errors.append(e)}
        )

    def settle_down(self):
        run = self.run
        for _ in range(200):
            for executor in self.executors:
                executor.begin_what_fits()
            if not any([s.run_due() for s in (run.loop, run.renewer.scheduler, run.watchdog)]):  # noqa: C419
                return
        raise AssertionError("the dispatcher spins")

    def finish(self, executor, outcome):
        batch = self.rng.choice(executor.running)
        if outcome is COMPLETE:
            self.completed.update(claim.message.text for claim in batch.claims)
        executor.end(batch, outcome)

    def step(self):
        rng, executor = self.rng, self.rng.choice(self.executors)
        match rng.choice(["send", "send", "end", "end", "end", "time", "pause"]):
            case "send":
                bodies = [str(len(self.sent) + n) for n in range(rng.choice([1, 1, 4]))]
                self.mq.send_batch(rng.choice([*self.run.lanes]), bodies)
                self.sent += bodies
            case "end" if executor.running:
                self.finish(executor, rng.choice([COMPLETE, COMPLETE, Abandon(), RELEASE]))
            case "time":
                self.mq.clock.advance(rng.randrange(900))
            case "pause":
                self.run.set_paused(rng.choice(self.run.groups), rng.random() < 0.3)
        self.settle_down()

    def check_no_handler_is_idle_next_to_a_message(self):
        for group in self.run.groups:
            for lane in group.lanes.values():
                idle = (
                    not (lane.slots_in_use or lane.unsettled_count or group.paused)
                    and group.slots_in_use < group.max_running
                )
                assert not (idle and self.mq.stats(lane.queue).active)


@pytest.mark.parametrize("seed", range(8))
def test_a_dispatcher_misses_no_message_and_loses_no_lease(seed, monkeypatch):
    monkeypatch.setattr("mqlite.receiver.dispatcher.settling._BATCH_WINDOW_S", 0)
    with mqlite.open(":memory:", clock=mqlite.ManualClock()) as mq:
        world = Simulation(mq, random.Random(seed))
        for _ in range(150):
            world.step()
            world.check_no_handler_is_idle_next_to_a_message()
        for group in world.run.groups:
            world.run.set_paused(group, False)
        for _ in range(5 * len(world.sent)):
            if busy := [each for each in world.executors if each.running]:
                world.finish(busy[0], COMPLETE)
            else:
                mq.clock.advance(100)
            world.settle_down()
        assert world.completed == Counter(world.sent)
        assert [mq.stats(queue).total for queue in world.run.lanes] == [0] * len(world.run.lanes)
        assert (world.errors, world.run.error) == ([], None)


def test_a_single_job_is_followed_by_no_empty_claim(monkeypatch):
    with mqlite.open(":memory:", clock=mqlite.ManualClock()) as mq:
        mq.create_queue("q")
        executor, pool = Executor(mq.clock), PoolSettings()
        group = LaneGroup([QueueLane(validate_receiver_options("q", {}), pool)], pool, executor)
        executor.run = run = Dispatcher(mq, [group])
        run.set_paused(group, False)
        while run.loop.run_due():
            pass
        claims, claim = [], mqlite.Embedded._claim
        monkeypatch.setattr(mqlite.Embedded, "_claim", lambda *a: claims.append(1) or claim(*a))
        for _ in range(3):
            mq.send("q", "work")
            while run.loop.run_due():
                executor.begin_what_fits()
                for batch in executor.running:
                    executor.end(batch, COMPLETE)
            mq.clock.advance(100)
        assert (len(claims), mq.stats("q").total) == (3, 0)


@pytest.mark.parametrize(
    ("has_exact_wakeups", "queues", "checks_for_a_message"),
    [(True, "abc", 0), (True, "abcd", 0), (True, "abcde", 1), (False, "abc", 1)],
)
def test_a_few_notified_queues_are_claimed_without_a_check(
    monkeypatch, has_exact_wakeups, queues, checks_for_a_message
):
    """Not on SQLite, where idle workers would keep waking each other with empty claims."""
    if has_exact_wakeups:  # as on PostgreSQL
        monkeypatch.setattr(StoreWakeups, "has_exact_wakeups", lambda _: True)
    with mqlite.open(":memory:", clock=mqlite.ManualClock()) as mq:
        executor, pool = Executor(mq.clock), PoolSettings()
        lanes = [QueueLane(validate_receiver_options(queue, {}), pool) for queue in queues]
        group = LaneGroup(lanes, pool, executor)
        for queue in queues:
            mq.subscribe("topic", queue)
        executor.run = run = Dispatcher(mq, [group])
        run.set_paused(group, False)
        calls = Counter()

        def count(cls, name):
            method = getattr(cls, name)
            monkeypatch.setattr(cls, name, lambda *a: calls.update([name]) or method(*a))

        def run_until_idle():
            calls.clear()
            while run.loop.run_due():
                executor.begin_what_fits()
                for batch in executor.running:
                    executor.end(batch, COMPLETE)
            return calls["claimable_by_queue"], calls["_claim"]

        count(mqlite.Embedded, "_claim")
        count(StoreWakeups, "claimable_by_queue")
        run_until_idle()
        mq.publish("topic", "event")
        assert run_until_idle() == (checks_for_a_message, len(queues))
        mq.clock.advance(100)
        run_until_idle()
        # Nothing suggests that a polled queue has a message, so one check still replaces the claims.
        mq.clock.advance(60_000)
        assert run_until_idle() == (1, 0)


@pytest.mark.parametrize("queues", ["a", "abcd", "abcde"])
def test_a_worker_without_a_free_slot_passes_its_wake_ups_on(queues):
    with mqlite.open(":memory:", clock=mqlite.ManualClock()) as mq:
        pool = PoolSettings()
        lanes = [QueueLane(validate_receiver_options(queue, {}), pool) for queue in queues]
        group = LaneGroup(lanes, pool, Executor(mq.clock))
        for queue in queues:
            mq.create_queue(queue)
        run = Dispatcher(mq, [group])
        run.set_paused(group, False)
        while run.loop.run_due():
            pass
        run.set_paused(group, True)
        waiters = mq.core.store.waiters
        others = [insight.add_receiver(waiters, queue_id) for queue_id in waiters.active_channels()]
        for queue in queues:
            mq.send(queue, "work")
        assert [place.woken for place in others] == [False] * len(queues)
        run.loop.run_due()
        assert [place.woken for place in others] == [True] * len(queues)


def test_a_store_that_cannot_listen_is_polled_every_50_ms(monkeypatch):
    with mqlite.open(":memory:", clock=mqlite.ManualClock()) as mq:
        mq.create_queue("q")
        executor, pool, waiters = Executor(mq.clock), PoolSettings(), mq.core.store.waiters
        group = LaneGroup([QueueLane(validate_receiver_options("q", {}), pool)], pool, executor)
        mq.core.store.start()
        waiters.poll_other_processes = mq.core.store.run_overdue_maintenance
        monkeypatch.setattr(waiters, "wake_for_new_messages", lambda *_: None)
        run = Dispatcher(mq, [group])
        run.set_paused(group, False)
        while run.loop.run_due():
            pass
        mq.send("q", "work")
        mq.clock.advance(50)
        while run.loop.run_due():
            pass
        assert len(executor.waiting) == 1
