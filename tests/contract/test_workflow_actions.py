"""Retries, updates and deletes that reach beyond one job."""

from uuid import NAMESPACE_OID, uuid5

import pytest

import mqlite
from contract.looks import one, states
from contract.test_gather_repair import gather
from mqlite import job
from mqlite.engine.activity import bulk_actions

ACME = {"tenant": "acme"}


@pytest.fixture(autouse=True)
def _(mq):
    mq.create_queue("q")
    mq.create_queue("kids")


@pytest.fixture
def blocking(mq):
    """A handle that a `progress` function can call, since an async one would wait for its own loop."""
    with getattr(mq, "inner", mq).blocking() as handle:
        yield handle


def half_failed(mq, **options):
    mq.enqueue("q", json={"kwargs": {}}, id="top", subject="top", properties=ACME, **options)
    gather(mq, "q", job("q", id="middle"), job("q", id="late", delay="1h"))
    gather(mq, "q", job("kids", id="bad"), job("kids", id="good", properties={"own": "1"}))
    one(mq, "kids").reject("down")


@pytest.mark.parametrize(
    "filters", [{"task": "top"}, {"properties": ACME}, {"job": "top", "state": "blocked"}, None]
)
def test_a_retry_reaches_the_failed_children_of_waiting_parents(mq, filters, monkeypatch):
    monkeypatch.setattr(bulk_actions, "PAGE_SIZE", 1)
    half_failed(mq)
    assert mq.retry_matching(task="top", restore=False) == 0
    if filters:
        counts = [mq.retry_matching(**filters, restore=True, dry_run=dry) for dry in (True, False)]
        assert counts == [1, 1]
    else:
        assert mq.retry_job("top").restored == ["bad"]
    assert states(mq, "top", "middle", "bad", "late") == ["blocked"] * 2 + ["queued", "scheduled"]
    assert mq.retry_matching(task="top", restore=True) == 0


def test_a_retry_reaches_the_children_of_a_parent_that_is_about_to_fail(mq):
    half_failed(mq)
    one(mq, "kids").complete()
    assert states(mq, "middle") == ["queued"]
    assert mq.retry_matching(task="top", restore=True) == 1
    gather(mq, "q")
    assert states(mq, "middle", "bad") == ["blocked", "queued"]


@pytest.mark.parametrize("bulk", [False, True])
def test_a_retry_of_a_parent_ends_the_backoff_of_its_children(mq, bulk):
    half_failed(mq)
    one(mq, "kids").abandon(delay="1h", error="down")
    if bulk:
        assert mq.retry_matching(task="top", restore=True) == 2
    else:
        assert mq.retry_job("top").restored == ["bad", "good"]
    assert states(mq, "bad", "good", "late") == ["queued", "queued", "scheduled"]


@pytest.mark.parametrize("action", ["cancel", "delete"])
def test_a_bulk_retry_reports_the_children_that_no_parent_wants(mq, action):
    half_failed(mq)
    one(mq, "kids").complete()
    one(mq, "q").reject("its child failed")
    getattr(mq, f"{action}_matching")(job="top")
    reports = []
    assert mq.retry_matching(state="failed", dry_run=True, progress=reports.append) == 0
    assert reports[-1].orphaned == ("middle", "bad")
    with pytest.warns(UserWarning, match="canceled or deleted.*'middle', 'bad'"):
        assert mq.retry_matching(state="failed", restore=True) == 0
    assert mq.retry_matching(job="bad") == 1


def test_a_child_that_another_parent_wants_is_retried(mq):
    half_failed(mq)
    mq.enqueue("q", id="other")
    gather(mq, "q", job("kids", id="bad"), job("kids", id="good"))
    mq.cancel_job("top")
    assert mq.retry_matching(queue="kids") == 1


def test_an_update_of_arguments_warns_of_children(mq):
    half_failed(mq)
    assert mq.update_job("top", priority=1).kept_children == 0
    with pytest.warns(UserWarning, match="2 existing children.*jobs list --workflow top"):
        mq.update_job("top", kwargs={"language": "de"})


def test_descendants_hide_the_properties_that_their_ancestor_hides(mq):
    half_failed(mq, keep_arguments=False)
    shown = {each.id: each.properties for each in mq.list_jobs(properties=ACME)}
    assert shown == {"top": {}, "middle": {}, "late": {}, "bad": {}, "good": {"own": "1"}}
    assert mq.get_job("bad").properties == {}


@pytest.mark.parametrize("until_empty", [False, True])
def test_a_delete_takes_new_children_along_and_reports_other_new_jobs(
    blocking, monkeypatch, until_empty
):
    mq = blocking
    monkeypatch.setattr(bulk_actions, "PAGE_SIZE", 1)
    mq.enqueue_batch(job("q", properties=ACME) for _ in range(2))
    reports = []

    def work_once(progress):
        if not reports:
            gather(mq, "q", job("kids"))
            mq.enqueue("q", id="follow-up", properties=ACME)
        reports.append(progress)

    count = mq.delete_matching(
        properties=ACME, jobs_only=True, progress=work_once, until_empty=until_empty
    )
    outcome = count, [each.id for each in mq.list_jobs()], "jobs remain" in reports[-1].warning
    assert outcome == ((4, [], False) if until_empty else (3, ["follow-up"], True))


def test_an_erasure_names_what_keeps_it_from_being_complete(blocking, caplog):
    mq = blocking
    mq.enqueue("q", id="runs", properties=ACME)
    one(mq, "q")
    mq.delete_matching(properties=ACME)
    assert "may still be running: 'runs'" in caplog.text

    mq.create_schedule("a b", cron="@daily", job=job("q", properties=ACME))
    mq.enqueue("q", properties=ACME)
    reports = []
    mq.delete_matching(
        properties=ACME,
        until_empty=True,
        progress=lambda each: (reports.append(each), mq.enqueue("q", properties=ACME)),
    )
    assert "keep arriving" in reports[-1].warning
    assert "mqlite schedules delete 'a b' --queue q" in reports[-1].warning
    with pytest.raises(mqlite.InvalidArgument, match="option of delete"):
        mq.cancel_matching(queue="q", until_empty=True)


def test_creating_the_schedule_of_a_moved_task_warns(mq):
    mq.create_queue("third")
    mq.create_schedule("digest", cron="@daily", job=job("q", subject="send"))
    mq.create_schedule("digest", cron="@daily", job=job("third", subject="unrelated"))
    with pytest.warns(UserWarning, match="mqlite schedules delete digest --queue q$"):
        mq.create_schedule("digest", cron="@daily", job=job("kids", subject="send"))


@pytest.mark.parametrize(("cron", "runs"), [("@hourly", 1), ("@yearly", 0)])
def test_an_update_keeps_a_due_run_unless_the_times_change(world, mq, cron, runs):
    mq.create_schedule("digest", cron="@hourly", job=job("q"))
    mq.pause_schedule("digest")  # Otherwise the run would start before the update.
    world.later(3_600_000)
    mq.update_schedule("digest", cron=cron, job=job("q"))
    mq.resume_schedule("digest")
    world.later(1)
    assert len(mq.list_jobs()) == runs


def test_hints_name_what_exists(mq, caplog):
    limit = mqlite.limit("api:acme", concurrency=1)
    mq.enqueue("q", subject="shop.send", properties=ACME, limit=limit, delay="1h")
    mq.set_limit("api:acme", concurrency=2)
    assert "limit key" not in caplog.text
    mq.set_limit("api", concurrency=2)
    mq.cancel_matching(task="send", properties={"tenant": "acne"})
    for name in "api:acme", "shop.send", "acme":
        assert f"did you mean {name!r}?" in caplog.text
    mq.update_job(mq.list_jobs()[0], unset=["mnth"])
    assert "no named argument 'mnth'" in caplog.text
    mq.cancel_matching(task="shop.mail")
    assert caplog.messages[-1].endswith("has no jobs")
    with pytest.raises(mqlite.NotFound, match="did you mean 'kids'"):
        mq.send("kid", "x")


def test_a_missing_queue_has_a_hint_among_many_generated_names(mq):
    for number in range(60):
        mq.create_queue(f"replies-{uuid5(NAMESPACE_OID, str(number))}")
    meant = f"replies-{uuid5(NAMESPACE_OID, '7')}"
    for typed, hint in ("kid", "kids"), (meant[:20] + meant[21:], meant):
        with pytest.raises(mqlite.NotFound, match=f"did you mean '{hint}'"):
            mq.send(typed, "x")
    with pytest.raises(mqlite.NotFound, match=r"does not exist$"):
        mq.send(f"replies-{uuid5(NAMESPACE_OID, 'gone')}", "x")


def test_errors_about_oversized_input_are_short(mq):
    with pytest.raises(mqlite.NotFound) as raised:
        mq.send("x" * 100_000, "x")
    assert len(str(raised.value)) < 1100
    with pytest.raises(mqlite.InvalidArgument, match="too many digits"):
        mq.enqueue("q", properties={"tenant": 10**5000})


@pytest.mark.parametrize("is_canceled", [True, False])
def test_a_restore_leaves_out_the_child_of_a_canceled_parent(mq, is_canceled):
    mq.enqueue("kids", id="outside")
    mq.enqueue("q", id="top")
    gather(mq, "q", job("kids", id="child", after=["outside"]))
    one(mq, "kids").reject()
    if is_canceled:
        mq.cancel_job("top")
    mq.retry_job("outside")
    assert mq.get_job("child").state == ("canceled" if is_canceled else "blocked")


@pytest.mark.parametrize("keep_arguments", [False, True])
def test_a_childs_cleanup_hides_the_properties_that_the_parent_hides(world, mq, keep_arguments):
    mq.create_queue("undo")
    mq.enqueue("q", id="top", properties=ACME, keep_arguments=keep_arguments)
    gather(mq, "q", *mqlite.chain(job("kids", id="child"), on_cancel=job("undo")))
    mq.cancel_job("child")
    world.maintain()
    [cleanup] = mq.list_jobs("undo", properties=ACME)
    assert cleanup.properties == (ACME if keep_arguments else {})
