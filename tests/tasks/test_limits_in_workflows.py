"""Limit functions that return templates, lowered quotas, and a test's clock next to a limit."""

import pytest

import mqlite
from mqlite import current_task, testing

pytestmark = pytest.mark.filterwarnings("error::UserWarning")
HOUR = 3_600_000


@pytest.mark.parametrize("text", ["{tenant}", "api:{tenant.id}", "{other}-{tenant!s}"])
@pytest.mark.parametrize("part", ["key", "share"])
def test_a_template_from_a_limit_function_is_logged_once(app, caplog, part, text):
    limit = mqlite.limit(**{"key": "api", part: text}, concurrency=1)
    page = app.task(name="page", limit=lambda tenant: limit)(lambda tenant: None)
    assert [page.enqueue(tenant).status().state for tenant in "ab"] == ["queued", "limited"]
    [logged] = caplog.messages
    assert f"of page returned a {part} with '{{tenant}}'" in logged
    assert f"{part}=f'{{tenant}}'" in logged


@pytest.mark.parametrize(
    "text", ['{"tenant": "a"}', "{'tenant': 1}", "{tenant:7}", "{tenants}", "{}", "tenant", "{"]
)
def test_other_braces_are_not_logged(app, caplog, text):
    limit = mqlite.limit(text, concurrency=1, share=text)
    app.task(name="page", limit=lambda tenant: limit)(lambda tenant: None).enqueue("a")
    assert caplog.messages == []


@pytest.mark.parametrize("by_deploy", [False, True])
def test_only_an_override_lowers_a_quota_without_failing_a_waiting_parent(app, by_deploy):
    quota = 100

    @app.task(name="page", limit=lambda cost: mqlite.limit("api", quota=quota, cost=cost))
    def page(cost: int):
        return cost

    @app.task(name="document", retries=0)
    def document():
        return current_task().gather("pages", [page.job(cost) for cost in (80, 70, 30)])

    job = document.enqueue()
    testing.work(app)
    assert app.mq.list_children(job, "pages")[0].state == "completed"
    if by_deploy:
        quota = 50
        with pytest.raises(mqlite.JobFailed, match="InvalidArgument"):
            job.result()
    else:
        app.mq.set_limit("api", quota=50)
        assert job.result() == [80, 70, 30]


@pytest.fixture
def advances(app, monkeypatch):
    """Records each time to which the clock is set, and ends a test that crawls."""
    times, set_clock = [], mqlite.ManualClock.set

    def record(clock, time):
        times.append(time)
        assert len(times) < 100
        set_clock(clock, time)

    monkeypatch.setattr(mqlite.ManualClock, "set", record)
    return times


def timed_task(app, **options):
    """Returns a task whose result is the time since this call."""
    start = app.mq.clock.now()
    return app.task(**options)(lambda: app.mq.clock.now() - start)


@pytest.mark.parametrize("bound", [{"rate": 1}, {"quota": 9, "cost": 5, "count": "starts"}])
def test_result_jumps_to_the_next_free_slot(app, advances, bound):
    task = timed_task(app, name="daily", limit=mqlite.limit("k", per="1d", **bound))
    jobs = [task.enqueue() for _ in range(3)]
    assert jobs[2].result() == 48 * HOUR
    assert len(advances) == 2


def test_result_jumps_to_the_end_of_a_pause(app, advances):
    job = timed_task(app, name="paused", limit=1).enqueue()
    app.mq.set_limit("paused", paused="5h")
    assert job.result() == 5 * HOUR


def test_other_work_runs_on_time_during_a_jump(app, advances):
    daily = timed_task(app, name="daily", limit=mqlite.limit("k", rate=1, per="1d"))
    other = timed_task(app, name="other")
    ticks = []
    app.task(name="tick", every="6h")(lambda: ticks.append(app.mq.clock.now()))
    app.prepare()
    delayed = other.using(delay="1h").enqueue()
    daily.enqueue()
    assert daily.enqueue().result() == 24 * HOUR
    assert delayed.result() == HOUR
    assert [tick % (6 * HOUR) // 1000 for tick in ticks] == [0] * 4


def test_the_clock_moves_in_whole_seconds_and_stops_at_the_timeout(app):
    task = timed_task(app, name="slow", limit=mqlite.limit("k", rate=1, per="2500ms"))
    start = app.mq.clock.now()
    jobs = [task.enqueue() for _ in range(3)]
    assert jobs[1].result() == 3000
    with pytest.raises(TimeoutError):
        jobs[2].result(timeout="2400ms")
    assert app.mq.clock.now() - start == 5000
    assert jobs[2].result() == 6000
