"""Keeping order and limiting work."""

import pytest

import mqlite
from mqlite import testing

ONE_AT_A_TIME = mqlite.limit("site", concurrency=1)


@pytest.mark.parametrize(
    ("options", "order"),
    [({"limit": ONE_AT_A_TIME}, ["close", "open"]), ({"group_id": "a"}, ["open", "close"])],
)
def test_a_later_job_overtakes_a_retry_under_a_limit_but_not_in_a_group(app, options, order):
    applied = []

    @app.task
    def apply(change: str):
        if change == "open" and mqlite.current_task().attempt == 1:
            raise ConnectionError
        applied.append(change)

    for job in [apply.using(**options).enqueue(change) for change in ("open", "close")]:
        job.result()
    assert applied == order


@pytest.mark.parametrize("wait", ["rate", "sleep", "child", "message"])
def test_a_result_skips_the_waits_of_the_head_of_its_group(app, wait):
    child = app.task(lambda: None, name="child").using(delay="1h")

    @app.task(limit=mqlite.limit("api", rate=1) if wait == "rate" else None)
    def apply(number: int):
        if wait == "sleep":
            mqlite.current_task().sleep("settle", "1h")
        elif wait == "child":
            mqlite.current_task().gather("hosts", [child.job()])
        return number

    if wait == "message":
        app.prepare()
        app.mq.send("default", json={"args": [0]}, subject=apply.name, group_id="a", delay="1h")
    jobs = [apply.using(group_id="a").enqueue(number) for number in range(3)]
    assert jobs[-1].result() == 2


def test_a_group_waits_behind_a_delayed_message(mq):
    mq.create_queue("accounts")
    mq.send("accounts", "remind", group_id="ada", delay="1d")
    mq.send("accounts", "close", group_id="ada")
    mq.send("accounts", "remind", delay="1d")
    mq.send("accounts", "close", group_id="bob")
    assert [message.group_id for message in mq.receive("accounts", max_messages=4)] == ["bob"]


@pytest.mark.parametrize(("blocks", "state"), [(False, "completed"), (True, "queued")])
def test_a_group_continues_past_a_failed_job_unless_the_queue_blocks_it(app, blocks, state):
    @app.task
    def apply(change: str):
        if change == "open":
            raise mqlite.Reject("UnknownCurrency")

    first, second = [apply.using(group_id="ada").enqueue(each) for each in ("open", "close")]
    if blocks:
        app.mq.update_queue("default", block_on_dead_letter=True)
    testing.work(app)
    assert (first.status().state, second.status().state) == ("failed", state)


@pytest.mark.parametrize("wait", ["gather", "sleep", "wait_signal"])
@pytest.mark.parametrize(
    ("options", "begun"), [({"limit": ONE_AT_A_TIME}, 2), ({"group_id": "site"}, 1)]
)
def test_a_waiting_job_frees_its_slot_but_not_its_group(app, wait, options, begun):
    started = set()
    child = app.task(lambda: None, name="child").using(delay="1h")

    @app.task
    def deploy():
        task = mqlite.current_task()
        started.add(task.id)
        if wait == "gather":
            task.gather("hosts", [child.job()])
        elif wait == "sleep":
            task.sleep("settle", "1h")
        else:
            task.wait_signal("approved")

    for _ in range(2):
        deploy.using(**options).enqueue()
    testing.work(app)
    assert len(started) == begun


@pytest.mark.parametrize(("per", "state"), [({}, "limited"), ({"per": "1s"}, "queued")])
def test_a_rate_is_per_minute_by_default(app, per, state):
    call = app.task(lambda: None, name="call", limit=mqlite.limit("api", rate=1, **per))
    call.enqueue().result()
    job = call.enqueue()
    testing.later(app, "59s")
    assert job.status().state == state
    testing.later(app, "2s")
    assert job.status().state == "queued"


@pytest.mark.parametrize(
    ("options", "peak"),
    [
        ({"rate": 8, "per": "1s", "count": "starts"}, 16),
        ({"rate": 7, "per": "1s", "count": "starts"}, 14),
        ({"rate": 8, "per": "1s"}, 8),
        ({"rate": 1, "per": "125ms"}, 8),
        ({"rate": 1, "per": "125ms", "count": "starts"}, 9),
        ({"rate": 1, "per": "143ms", "count": "starts"}, 8),
    ],
)
def test_two_bursts_of_starts_can_reach_an_api_within_one_period(app, options, peak):
    """The test is the worker. The first calls must connect, so they take 100 ms to reach the API."""
    call = app.task(lambda: None, name="call", limit=mqlite.limit("api", **options))
    app.enqueue_batch(call.job() for _ in range(16))
    calls, arrivals, now = [], [], 0
    while len(arrivals) < 16:
        for message in app.mq.receive("default", max_messages=16):
            calls.append((max(now, 100), message))
        while calls and calls[0][0] <= now:
            arrivals.append(now)
            calls.pop(0)[1].complete()
        testing.later(app, "25ms")
        now += 25
    assert max(sum(0 <= each - first < 1000 for each in arrivals) for first in arrivals) == peak


@pytest.mark.parametrize(("way", "calls"), [("directly", 3), ("as a step", 3), ("gather", 1)])
def test_only_a_job_is_subject_to_its_tasks_limit(app, way, calls):
    called = []

    @app.task(limit=mqlite.limit("api", rate=1))
    def fetch(page: int):
        called.append(page)

    @app.task
    def crawl():
        task = mqlite.current_task()
        for page in range(3):
            if way == "directly":
                fetch(page)
            elif way == "as a step":
                task.step(f"page {page}", fetch, page)
            else:
                task.gather(f"page {page}", [fetch.job(page)])

    crawl.enqueue()
    testing.work(app)
    assert len(called) == calls
