"""Gathers, intervals, failure handlers, debounces and ids of an app's tasks, on every store."""

from datetime import UTC, datetime, timedelta
from itertools import pairwise
from zoneinfo import ZoneInfo

import pytest

import mqlite
from contract.looks import DAY, HOUR
from mqlite import current_task, testing

BERLIN = ZoneInfo("Europe/Berlin")


@pytest.fixture
def make_app(mq, way):
    if "async" in way:
        pytest.skip("an app takes a sync handle")
    return lambda **options: mqlite.App(mq, **{"retries": 0} | options)


@pytest.fixture
def app(make_app):
    return make_app()


@pytest.fixture
def work(world):
    def work(app):
        while True:
            world.later(1100)
            counts = testing.work(app.mq, app._build_workers())
            if not any(each.completed or each.rejected for each in counts.values()):
                return

    return work


def fail(*_):
    raise ValueError("bad record")


def test_failed_children_are_results_and_stay_so(app, mq, work):
    bad, seen = {1, 3}, []
    load = app.task(lambda n: fail() if n in bad else n, name="load")

    @app.task
    def nightly():
        results = current_task().gather("files", map(load.job, range(4)), return_exceptions=True)
        seen.append([each if isinstance(each, int) else each.job.state for each in results])
        current_task().wait_signal("read")

    job = nightly.enqueue()
    work(app)
    bad.clear()
    for child in mq.list_children(job, "files")[1::2]:
        mq.retry_job(child)
    work(app)
    job.signal("read")
    work(app)
    assert seen == [[0, "failed", 2, "failed"]] * 2


def test_a_failed_gather_fails_its_parent_until_that_is_retried(app, mq, work):
    bad = {1, 3}
    load = app.task(lambda n: fail() if n in bad else n, name="load")
    nightly = app.task(
        lambda: current_task().gather("files", map(load.job, range(4))), name="nightly", retries=5
    )
    job = nightly.enqueue()
    work(app)
    assert job.status().state == "failed"
    assert "2 of 4 child jobs of gather 'files' did not complete; task load" in job.status().error
    bad.clear()
    mq.retry_matching(task=nightly)
    work(app)
    assert job.result(0) == [0, 1, 2, 3]


CHANGES = {
    "arrives": (["b", "c"], ["a", "b", "c"], False),
    "replaced": (["b", "c"], ["a", "b"], False),
    "only tokens": ([{"t": 1}, {"t": 2}], [{"t": 3}, {"t": 4}], False),
    "emptied": (["a", "b"], [], True),
    "tokens": ([["a", 1], ["b", 2]], [["a", 3], ["b", 4]], True),
    "sets": ([{"s": [1, 2], "t": 1}, {"s": [3, 4], "t": 2}], [{"s": [2, 1]}, {"s": [4, 3]}], True),
    "wide": (
        [{"same": [*range(500)], "z": name, "t": name} for name in "ab"],
        [{"same": [*range(500)], "z": name, "t": 0} for name in "ab"],
        True,
    ),
}


@pytest.mark.parametrize("change", CHANGES)
def test_changed_calls_fail_if_results_could_be_confused(app, work, change):
    first, later, continues = CHANGES[change]
    lists = [first]
    echo = app.task(lambda value: value, name="echo")

    @app.task(retries=3)
    def nightly():
        try:
            return current_task().gather("all", map(echo.job, lists.pop() if lists else later))
        except Exception:
            return "swallowed"

    job = nightly.enqueue()
    work(app)
    status = job.status()
    expected = (first, "") if continues else (None, "GatherCallsChanged")
    assert (status.result, status.error.partition(":")[0]) == expected


@pytest.mark.parametrize("start", [datetime(2031, 3, 27), datetime(2031, 10, 23)])
def test_intervals_have_no_gaps_across_outages_and_clock_changes(app, mq, world, work, start):
    world.clock.set(int(start.replace(hour=12, tzinfo=UTC).timestamp() * 1000))
    seen = []

    def interval():
        task = current_task()
        return [task.previous_scheduled_for.isoformat(), task.scheduled_for.isoformat()]

    child = app.task(interval, name="child")

    @app.task(cron="30 2 * * *", timezone="Europe/Berlin", retain="30d")
    def nightly():
        assert current_task().gather("child", [child.job()]) == [interval()]
        assert current_task().message.properties.keys() <= {"mqlite.periodic"}
        seen.append(interval())

    app.prepare()
    mq.create_queue("plain")
    mq.create_schedule("plain", queue="plain", cron="30 2 * * *", timezone="Europe/Berlin")
    messages = 0
    for hours in [12] * 8 + [72]:
        world.later(hours * HOUR)
        work(app)
        messages += len(mq.receive("plain", mode="receive_and_delete"))
    assert messages == len(seen) == 5
    assert all(earlier[1] == later[0] for earlier, later in pairwise(seen))
    ends = [datetime.fromisoformat(end) for _, end in seen]
    assert [(end.date() - start.date()).days for end in ends] == [1, 2, 3, 4, 7]
    assert all(end.utcoffset() == end.astimezone(BERLIN).utcoffset() for end in ends)
    assert f"{ends[2]:%H:%M%z}" == ("03:00+0200" if start.month == 3 else "02:30+0200")

    last = mq.get_job(mq.schedule_runs(nightly)[0].message_id)
    assert last.scheduled_for_ms == ends[-1].timestamp() * 1000
    mq.rerun_job(last)
    work(app)
    assert seen[-1] == seen[-2]


def test_runs_by_hand_change_no_interval(app, mq, world, work):
    seen = []

    @app.task(every="1d")
    def daily():
        seen.append((current_task().previous_scheduled_for, current_task().scheduled_for))

    app.prepare()
    due = mq.list_schedules()[0].next_run_at
    extra = mq.run_schedule(daily)
    by_hand = daily.enqueue().status()
    work(app)
    world.later(DAY)
    work(app)
    assert seen == [
        (due - timedelta(days=1), extra.scheduled_for),
        (None, datetime.fromtimestamp(by_hand.enqueued_at_ms / 1000, UTC)),
        (due - timedelta(days=1), due),
    ]


@pytest.mark.parametrize(("zone", "offset"), [("Asia/Tokyo", "+09:00"), ("UTC", "+00:00")])
def test_the_children_of_a_job_started_by_hand_get_its_time_zone(app, work, zone, offset):
    @app.task(cron="0 3 1 1 *", timezone="Asia/Kolkata")
    def child():
        return current_task().scheduled_for.isoformat()

    @app.task(cron="0 2 * * *", timezone=zone)
    def bill():
        return [child(), *current_task().gather("children", [child.job()])]

    app.prepare()
    job = bill.enqueue()
    work(app)
    own, of_child = job.result(0)
    assert own == of_child
    assert own.endswith(offset)


def test_a_gather_finds_a_child_that_exists_under_its_alias(make_app, work):
    old = make_app()
    old.task(lambda: "small", name="thumb").using(id="thumb-7").enqueue()
    work(old)
    app = make_app()
    resize = app.task(lambda: "resized", name="resize")
    thumb = app.task(lambda: "again", name="thumbnail", aliases="thumb")

    @app.task
    def publish():
        return current_task().gather("images", [resize.job(), thumb.using(id="thumb-7").job()])

    job = publish.enqueue()
    work(app)
    assert (job.result(0), job.status().warning) == (["resized", "small"], "")


@pytest.mark.parametrize("other_photo", [7, 8])
def test_a_waiting_gather_continues_after_a_child_task_is_renamed(make_app, mq, work, other_photo):
    def release(photo, **naming):
        app = make_app()
        resize = app.task(lambda photo: "resized", name="resize")
        thumb = app.task(lambda photo: "small", **naming)

        @app.task(name="publish")
        def publish():
            results = current_task().gather("images", [resize.job(7), thumb.job(photo)])
            current_task().wait_signal("approved")
            return results

        app.prepare()
        return app, publish

    app, publish = release(7, name="thumb")
    job = publish.enqueue()
    work(app)
    job.signal("approved")
    work(release(other_photo, name="thumbnail", aliases="thumb")[0])
    assert job.result(0) == ["resized", "small"]


@pytest.mark.parametrize("days_of_old_release", [0, 1])
@pytest.mark.parametrize("change", [{"name": "new", "aliases": "old"}, {"queue": "other"}], ids=str)
def test_a_renamed_or_moved_task_leaves_no_gap(
    make_app, mq, world, work, change, days_of_old_release
):
    seen = []

    def daily():
        seen.append((current_task().previous_scheduled_for, current_task().scheduled_for))

    def run(days, **options):
        app = make_app()
        app.task(daily, every="1d", **{"name": "old"} | options)
        app.prepare()
        [schedule] = mq.list_schedules()
        assert schedule.paused == bool(options)
        mq.resume_schedule(schedule.name)
        for _ in range(days):
            world.later(DAY)
            work(app)
        return schedule

    first = run(days_of_old_release)
    mq.pause_schedule("old")
    world.later(3 * DAY)
    run(2, **change)
    assert len(seen) == days_of_old_release + 2
    assert seen[0][0] == first.next_run_at - timedelta(days=1)
    assert all(earlier[1] == later[0] for earlier, later in pairwise(seen))


def test_each_final_failure_calls_the_handler_once(make_app, mq, world, work):
    app, alerts = make_app(on_failure="alert", ttl="1m"), []

    @app.task(name="alert", queue="alerts")
    def alert(job):
        alerts.append((job.id, job.subject, job.error, current_task().message.properties.get("t")))

    work_ = app.task(fail, name="work", aliases="old")
    exempt = app.task(fail, name="exempt", on_failure=None)
    app.prepare()
    mq.pause_queue("alerts")
    work_.using(id="expires").enqueue()
    world.later(HOUR)
    work_.using(id="raises", properties={"t": "acme"}).enqueue()
    mq.enqueue("default", b"{}", subject="old", id="renamed")
    work_.enqueue().cancel()
    exempt.enqueue()
    work(app)
    world.later(HOUR)  # The app's `ttl` does not apply to a handler.
    mq.resume_queue("alerts")
    work(app)
    assert sorted(alerts) == [
        ("expires", "work", "TTLExpired", None),
        ("raises", "work", "ValueError: bad record", "acme"),
        ("renamed", "old", "ValueError: bad record", None),
    ]
    mq.retry_job("raises")
    work(app)
    assert len(alerts) == 4


def test_what_a_handler_starts_does_not_call_that_handler(make_app, mq, work):
    app, alerts = make_app(on_failure="alert"), []
    mail = app.task(fail, name="mail")
    relay = app.task(lambda: current_task().gather("mails", [mail.job()]), name="relay")

    @app.task(name="alert")
    def alert(job: mqlite.Job):
        alerts.append(job.subject)
        relay.enqueue()
        app.enqueue_batch([mail.job()])
        mq.enqueue("default", b"{}", subject="mail")
        fail()

    app.prepare()
    mail.enqueue()
    work(app)
    assert (alerts, len(mq.list_jobs(state="failed"))) == (["mail"], 6)


def test_a_handler_and_what_it_starts_call_other_handlers(make_app, work):
    app, alerts = make_app(on_failure="alert"), []
    # This handler's name is a part of the other's.
    app.task(lambda job: fail(alerts.append(job.subject)), name="alert")
    refund = app.task(fail, name="refund")
    undo = app.task(lambda job: fail(refund.enqueue()), name="alert.undo")
    deliver = app.task(fail, name="deliver", on_failure=undo)
    app.prepare()
    deliver.enqueue()
    work(app)
    assert sorted(alerts) == ["alert.undo", "refund"]


def test_a_stored_descendant_of_unnamed_handlers_calls_none(make_app, mq, work):
    app = make_app(on_failure="alert")
    app.task(lambda job: None, name="alert")
    app.task(fail, name="mail")
    app.prepare()
    mq.enqueue("default", b"{}", subject="mail", properties={"mqlite.on_failure": "descendant"})
    work(app)
    assert [job.subject for job in mq.list_jobs()] == ["mail"]


@pytest.mark.parametrize("user_calls", ["first", "last", "never"])
def test_a_job_that_a_handler_debounces_keeps_its_alert(make_app, world, work, user_calls):
    app, alerts = make_app(on_failure="alert"), []
    publish = app.task(fail, name="publish", debounce="10m")
    app.task(lambda job: (alerts.append(job.subject), publish.enqueue().id), name="alert")
    backup = app.task(fail, name="backup")
    app.prepare()
    if user_calls == "first":
        publish.enqueue()
    backup.enqueue()
    work(app)
    if user_calls == "last":
        publish.enqueue()
    for _ in range(3):
        world.later(HOUR)
        work(app)
    assert alerts == ["backup", *["publish"] * (user_calls != "never")]


def test_handlers_that_debounce_each_others_tasks_end(app, mq, world, work):
    tasks = [app.task(fail, name=name, debounce="1m", on_failure=f"on.{name}") for name in "ab"]
    for name in "ab":
        app.task(lambda job: [each.enqueue().id for each in tasks], name=f"on.{name}")
    app.prepare()
    app.enqueue_batch([each.job() for each in tasks])
    for _ in range(5):
        world.later(HOUR)
        work(app)
    assert {job.state for job in mq.list_jobs()} == {"completed", "failed"}


@pytest.mark.parametrize(("options", "calls"), [({}, 2), ({"unique": "a", "debounce": "1m"}, 1)])
def test_an_alert_passes_the_blocked_groups_of_its_queue(app, mq, world, work, options, calls):
    alerts = []
    alert = app.task(lambda job: alerts.append(job.id), name="alert", **options)
    book = app.task(fail, on_failure=alert)
    mq.create_queue("default", ordering_mode="group_fifo", block_on_dead_letter=True)
    app.prepare()
    app.enqueue_batch([book.using(group_id=group).job() for group in "ab"])
    work(app)
    world.later(HOUR)
    work(app)
    assert len(alerts) == calls


def test_a_refused_alert_shows_on_the_failed_job(app, mq, world, work):
    alert = app.task(lambda job: None, name="alert", queue="alerts")
    book = app.task(fail, on_failure=alert)
    app.prepare()
    job = book.enqueue()
    mq.delete_queue("alerts")
    mq.receive("default")[0].reject()
    for _ in range(2):
        world.later(HOUR)
    assert job.status().warning.count("on_failure job was delayed") == 1
    assert "on_failure" in world.problems()[0]
    mq.create_queue("alerts")
    world.later(HOUR)
    work(app)
    assert [each.state for each in mq.list_jobs("alerts")] == ["completed"]


def test_a_start_refuses_an_alert_that_would_wait_behind_the_failure(app, mq, work):
    alerts = []
    mq.create_queue("default", ordering_mode="strict_fifo", block_on_dead_letter=True)
    book = app.task(fail, on_failure="alert")

    def alert(job):
        alerts.append(job.id)

    app.task(alert, name="alert")
    with pytest.raises(mqlite.InvalidArgument, match="on_failure task alert would wait behind"):
        app.prepare()
    app.task(alert, name="alert", queue="alerts")
    app.prepare()
    job = book.enqueue()
    work(app)
    assert alerts == [job.id]


def test_a_plain_message_runs_only_a_task_of_its_queue(make_app, mq, world, work):
    app, ran = make_app(), []
    app.task(lambda how: ran.append(how), name="welcome", aliases="greet", queue="mail")
    refund = app.task(lambda how: ran.append(how), name="refund", aliases="repay")
    app.prepare()
    for name in "welcome", "greet", "refund", "repay":
        mq.send("mail", json={"args": [name]}, subject=name)
    refund.using(queue="mail").enqueue("job")
    work(app)
    assert (sorted(ran), len(mq.peek("mail"))) == (["greet", "job", "welcome"], 2)
    world.later(2 * DAY)
    work(app)
    for letter in mq.peek("mail"):
        assert letter.dead_letter_reason == "UnknownTask"
        assert "declared for another queue" in letter.dead_letter_description


@pytest.mark.parametrize(
    ("unique", "calls"),
    [("alerts", 1), ("{job.subject}", 2), (lambda job: "7" in job.error, 2), (True, 4)],
)
def test_a_handler_keeps_its_unique_key_and_debounce(make_app, world, work, unique, calls):
    app, alerts = make_app(on_failure="alert"), []
    app.task(lambda job: alerts.append(job), name="alert", unique=unique, debounce="1m")
    a, b = (app.task(lambda text: int(text), name=name) for name in "ab")
    app.prepare()
    for task, text in (a, "x"), (a, "x"), (a, "x7"), (b, "x"):
        task.enqueue(text)
    work(app)
    world.later(HOUR)
    work(app)
    assert len(alerts) == calls


@pytest.mark.parametrize("how", ["erase", "delete", "keep"])
def test_a_call_waits_for_its_queue_unless_its_job_is_erased(app, mq, world, work, how):
    alerts = []
    alert = app.task(lambda job: alerts.append(job.id), name="alert", queue="alerts")
    task = app.task(fail, on_failure=alert)
    app.prepare()
    mq.delete_queue("alerts")
    task.using(id="job", properties={"tenant": "acme"}).enqueue()
    mq.receive("default")[0].reject()
    world.later(HOUR)
    if how == "erase":
        mq.erase(properties={"tenant": "acme"})
    elif how == "delete":
        mq.delete_matching(job="job")
    app.prepare()
    world.later(HOUR)
    work(app)
    assert alerts == (["job"] if how == "keep" else [])


def test_a_wrong_handler_is_refused_at_the_start(make_app):
    for handler, problem in ("missing", "must be a task of its app"), ("two", "must take one"):
        app = make_app()
        app.task(lambda first, second: None, name="two")
        app.task(fail, on_failure=handler)
        with pytest.raises(mqlite.InvalidArgument, match=problem):
            app.prepare()


@pytest.mark.parametrize("first_options", [{}, {"delay": "1h"}])
def test_debounced_jobs_of_one_key_run_one_at_a_time(app, mq, world, first_options):
    index = app.task(lambda page: None, name="index", unique="{page}", debounce="1s")
    index.using(**first_options).enqueue(7)
    index.enqueue(7)
    world.later(2000)
    [running] = mq.receive("default")
    successor, other = index.enqueue(7), index.enqueue(8)
    world.later(2000)
    assert [job.status().state for job in (successor, other)] == ["limited", "queued"]
    running.complete()
    assert successor.status().state == "queued"


def test_an_id_of_another_task_is_refused(app, mq, work):
    remind = app.task(lambda *_: None, name="remind", aliases="old")
    invoice = app.task(lambda: None, name="invoice")
    parent = app.task(lambda: current_task().gather("g", [invoice.using(id="7").job()]), name="p")
    remind.using(id="7").enqueue(1)
    mq.enqueue("default", b"{}", subject="old", id="8")
    assert all(remind.using(id=id_).enqueue(2).duplicate for id_ in "78")
    with pytest.raises(mqlite.DedupConflict, match="give each task its own ids"):
        app.enqueue_batch([invoice.using(id="new").job(), invoice.using(id="7").job()])
    assert len(mq.list_jobs()) == 2
    job = parent.enqueue()
    work(app)
    assert "DedupConflict" in job.status().error


def test_a_schedule_refuses_what_would_not_run_as_written(mq):
    mq.create_queue("q")
    mq.create_schedule("s", cron="@daily", job=mqlite.job("q", "a"))
    with pytest.raises(mqlite.InvalidArgument, match="pass job= again"):
        mq.update_schedule("s", cron="@hourly")
    with pytest.raises(mqlite.InvalidArgument, match="90"):
        mq.update_schedule("s", cron="*/90 * * * *", json={})
    with pytest.raises(mqlite.InvalidArgument, match="90"):
        mq.create_schedule("t", queue="q", cron="*/90 * * * *")
    assert mq.update_schedule("s", cron="@hourly", json={}).job is None
