"""`rerun_job` enqueues a new job from a finished one."""

import json

import msgspec
import pytest

import mqlite
from contract.looks import DAY, HOUR, SECOND, one, states
from contract.test_steps import ask, steps
from contract.ways import together
from mqlite import InvalidArgument, chain, job
from mqlite.requests.reruns import RerunJob
from mqlite.requests.resumable import Gather, Park, ReadHistory, SaveCheckpoint, SaveStepErrors

CALL = '{"kwargs":{"a":1,"b":2}}'


@pytest.fixture(autouse=True)
def _(mq):
    mq.create_queue("q")
    mq.create_queue("kids")


def finish(mq, ending="completed", queue="q"):
    message = one(mq, queue)
    if ending == "canceled":
        mq.cancel_job(message.job_id)
    else:
        message.complete() if ending == "completed" else message.reject("down")


def save(mq, message, kind, name, value=None, **fields):
    ask(mq, SaveCheckpoint, message, kind=kind, name=name, value=value, **fields)


def names(mq, of):
    return [step.name for step in mq.list_steps(of)]


@pytest.mark.parametrize("ending", ["completed", "failed", "canceled"])
def test_the_new_job_has_the_options_and_the_original_only_names_it(mq, ending):
    limit = mqlite.limit("k", concurrency=2, rate=9, share="acme", count="starts")
    options = {"priority": 3, "properties": {"tenant": "acme"}, "limit": limit}
    mq.enqueue("q", CALL, id="old", subject="add", correlation_id="c", **options)
    finish(mq, ending)
    before = mq.get_job("old")
    new = mq.rerun_job("old", kwargs={"b": 5})
    assert (new.state, new.rerun_of, new.limit_key, new.duplicate) == ("queued", "old", "k", False)
    assert (mq.get_job("old"), mq.get_job("old").reruns) == (before, [new.id])
    assert mq.get_job("old").arguments == CALL
    [stored] = mq.list_limits()
    assert (stored.concurrency, stored.rate, stored.shares[0].name) == (2, 9, "acme")
    message = one(mq, "q")
    assert (message.job_id, message.subject, message.priority) == (new.id, "add", 3)
    assert (message.body, message.properties) == (b'{"kwargs":{"a":1,"b":5}}', {"tenant": "acme"})
    assert message.correlation_id == ("c" if ending == "failed" else "")


@pytest.mark.parametrize("body", [b"", b"\xff\x00 no JSON", b"x" * 4096])
def test_a_plain_body_is_kept_and_takes_no_kwargs(mq, body):
    mq.enqueue("q", body, id="old")
    finish(mq)
    if body:
        with pytest.raises(InvalidArgument, match="not a task's call"):
            mq.rerun_job("old", kwargs={"a": 1})
    mq.rerun_job("old")
    assert one(mq, "q").body == body


def test_bad_requests_are_refused_and_enqueue_nothing(mq):
    mq.enqueue("q", CALL, id="old")
    mq.enqueue("kids", id="other")
    with pytest.raises(InvalidArgument, match="'old' is queued"):
        mq.rerun_job("old")
    message = one(mq, "q")
    save(mq, message, "step", "charge")
    message.complete()
    for options, text in (
        ({"from_step": "chrage"}, "no stored step 'chrage'; it has 'charge'"),
        ({"from_step": ""}, "from_step must not be empty"),
        ({"from_step": 2}, "from_step"),
        ({"kwargs": [1]}, "kwargs must be a dict"),
        ({"id": "other"}, "'other' belongs to a job that is no rerun"),
        ({"id": "old"}, "'old' belongs to a job that is no rerun"),
    ):
        with pytest.raises(InvalidArgument, match=text):
            mq.rerun_job("old", **options)
    with pytest.raises(mqlite.MessageTooLarge):
        mq.rerun_job("old", kwargs={"a": "x" * 2**20})
    with pytest.raises(mqlite.NotFound, match="'nobody'"):
        mq.rerun_job("nobody")
    assert (len(mq.list_jobs()), mq.get_job("old").reruns) == (2, [])


def test_an_id_makes_a_rerun_safe_to_repeat_even_after_the_original_is_gone(world, mq):
    mq.enqueue("q", id="old", retain="1s")
    finish(mq)
    request = RerunJob(id="old", new_id="new", call_id=7)
    assert [mq.do(request).duplicate, mq.do(request).duplicate] == [False, False]
    assert mq.rerun_job("old", id="new").duplicate
    assert mq.get_job("old").reruns == ["new"]
    world.later(HOUR)
    assert mq.rerun_job("old", id="new").duplicate
    assert [each.id for each in mq.list_jobs()] == ["new"]
    assert mq.get_job(mq.enqueue("q", id="old")).reruns == []


def test_concurrent_reruns_with_one_id_make_one_job(mq):
    mq.enqueue("q", id="old")
    message = one(mq, "q")
    save(mq, message, "step", "a")
    save(mq, message, "step", "b")
    message.complete()
    reruns = together(4, lambda _: mq.rerun_job("old", from_step="b", id="new"))
    assert sorted(each.duplicate for each in reruns) == [False, True, True, True]
    assert (names(mq, "new"), mq.get_job("old").reruns) == (["a"], ["new"])


def test_a_unique_key_is_taken_again_unless_another_job_holds_it(mq):
    mq.enqueue("q", CALL, id="old", unique="u")
    finish(mq, "failed")
    mq.enqueue("q", id="holder", unique="u")
    with pytest.raises(InvalidArgument, match="'holder' holds its unique key"):
        mq.rerun_job("old")
    finish(mq)
    with pytest.warns(UserWarning, match="may stand for the old arguments"):
        new = mq.rerun_job("old", kwargs={"a": 3})
    assert mq.enqueue("q", unique="u").id == new.id


def test_a_paused_task_holds_the_new_job(mq):
    mq.enqueue("q", id="old", subject="t")
    finish(mq)
    mq.pause_task("t")
    new = mq.rerun_job("old")
    assert (new.state, new.paused, mq.receive("q")) == ("deferred", "task", [])
    mq.resume_task("t")
    assert one(mq, "q").job_id == new.id


def test_without_kept_arguments_a_group_is_kept_only_with_the_message(mq):
    mq.create_queue("fifo", ordering_mode="group_fifo")
    mq.enqueue("fifo", id="old", group_id="g", keep_arguments=False)
    finish(mq, "failed", "fifo")
    new = mq.rerun_job("old")
    message = one(mq, "fifo")
    assert message.group_id == "g"
    message.complete()
    with pytest.raises(mqlite.GroupRequired, match="no longer has"):
        mq.rerun_job(new, kwargs={"event": 1})


@pytest.mark.parametrize(("ending", "retain"), [("failed", 0), ("completed", "1h")])
def test_a_job_that_still_has_its_message_needs_no_kwargs(mq, ending, retain):
    mq.create_queue("q", retain_completed=retain)
    mq.enqueue("q", "x" * 9000, id="old", keep_arguments=False, properties={"tenant": "a"})
    finish(mq, ending)
    new = mq.rerun_job("old")
    assert (new.arguments, new.properties) == ("", {})
    message = one(mq, "q")
    assert (message.body, message.properties) == (b"x" * 9000, {"tenant": "a"})


def test_without_the_tasks_parameters_lost_arguments_cannot_all_be_named(mq):
    mq.enqueue("q", json.dumps({"kwargs": {"a": [1, 2], "text": "x, " * 3000}}), id="old")
    finish(mq)
    with pytest.raises(InvalidArgument, match=r"needs 'text' in kwargs .* cut"):
        mq.rerun_job("old", kwargs={"a": 1})
    with pytest.warns(UserWarning, match="lacks any lost one"):
        mq.rerun_job("old", kwargs={"text": "y"})
    assert json.loads(one(mq, "q").body) == {"kwargs": {"a": [1, 2], "text": "y"}}


def test_filters_find_the_rerun_of_a_job_that_kept_no_properties(mq):
    mq.enqueue("q", CALL, id="old", keep_arguments=False, properties={"tenant": "a"})
    finish(mq)
    with pytest.raises(InvalidArgument, match="were not kept"):
        mq.rerun_job("old")
    with pytest.warns(UserWarning, match=r"has not kept its properties.*an erasure misses"):
        new = mq.rerun_job("old", kwargs={"a": 1})
    assert [each.id for each in mq.list_jobs(properties={"tenant": "a"})] == [new.id, "old"]


@pytest.mark.parametrize("target", ["q", "kids"])
def test_a_redrive_keeps_the_links(mq, target):
    mq.enqueue("q", id="old")
    finish(mq, "failed")
    mq.rerun_job("old", id="new")
    finish(mq, "failed")
    mq.redrive("q", target=target)
    assert (mq.get_job("old").reruns, mq.get_job("new").rerun_of) == (["new"], "old")


def test_what_was_stored_before_the_step_is_kept_in_its_order(world, mq):
    mq.enqueue("q", id="old")
    message = one(mq, "q")
    for name in ("once", "twice", "thrice"):
        save(mq, message, "checkpoint", name, 1)
    errors = {0: {"step": "card"}, 1: {"step": "", "kind": "warning", "warning": "w"}}
    ask(mq, SaveStepErrors, message, errors=errors)
    save(mq, message, "step", "invoice", "i")
    save(mq, message, "checkpoint", "twice", 2)
    if world.way == "libsql":  # Turso orders an overwritten checkpoint only by its time.
        world.later(1)
    ask(mq, Park, message, kind="sleep", name="nap", after_ms=SECOND)
    world.later(SECOND)
    message = one(mq, "q")
    save(mq, message, "step", "ship", "s")
    save(mq, message, "checkpoint", "thrice", 3)
    message.complete()

    mq.rerun_job("old", from_step="ship", id="new")
    assert steps(mq, "new") == [
        ("checkpoint", "once", "completed", 1),
        ("checkpoint", "twice", "completed", 2),
        ("step", "invoice", "completed", "i"),
        ("sleep", "nap", "completed", None),
    ]
    message = one(mq, "q")
    history = mq.do(ReadHistory(seq_number=message.seq_number, lock_token=message.lock_token))
    [error] = history.errors
    assert error.value == {"step": "card"}
    assert history.steps[1].number < error.number < history.steps[2].number
    message.complete()
    for original in ("old", "new"):
        for step, kept in (("card", ["once"]), ("nap", ["once", "twice", "invoice"])):
            assert names(mq, mq.rerun_job(original, from_step=step)) == kept
    assert names(mq, mq.rerun_job("old")) == []
    assert len(steps(mq, "old")) == 6


def gather_and_ship(mq, ending, **options):
    """Completes the job `old`, whose second child has the given ending."""
    mq.enqueue("q", id="old", **options)
    children = [job("kids", id=name, retain="1h") for name in "ab"]
    ask(mq, Gather, one(mq, "q"), name="all", jobs=children)
    one(mq, "kids").complete(result=1)
    finish(mq, ending, "kids")
    message = one(mq, "q")
    if ending != "completed":
        save(mq, message, "gather", "all", msgspec.to_builtins(mq.get_job("b")))
    save(mq, message, "step", "ship")
    message.complete()


@pytest.mark.parametrize("erased", [False, True])
def test_gathered_results_outlast_the_original(world, mq, erased):
    gather_and_ship(mq, "completed", retain="1h")
    mq.rerun_job("old", from_step="ship", id="new")
    mq.delete_matching(workflow="old") if erased else world.later(DAY)
    assert {each.id for each in mq.list_jobs()} == {"new", "a", "b"}
    assert [child.result for child in mq.list_children("new", "all")] == [1, None]
    assert steps(mq, "new") == [("gather", "all", "completed", None)]
    finish(mq)
    world.later(DAY)
    assert mq.list_jobs() == []


@pytest.mark.parametrize("reused", [False, True])
def test_a_gather_whose_children_are_gone_is_refused(world, mq, reused):
    gather_and_ship(mq, "completed")
    world.later(2 * HOUR)
    if reused:
        mq.enqueue_batch(chain(job("kids", id="a"), job("kids", id="b")))
        finish(mq, queue="kids")
    with pytest.raises(InvalidArgument, match=r"gather 'all' .* 'a' is no longer retained"):
        mq.rerun_job("old", from_step="ship")
    assert names(mq, mq.rerun_job("old", from_step="all")) == []


def test_retrying_or_canceling_a_rerun_leaves_the_originals_children_alone(mq):
    gather_and_ship(mq, "failed")
    mq.rerun_job("old", from_step="ship", id="new")
    message = one(mq, "q")
    save(mq, message, "gather", "all", mq.list_steps("new")[0].value, fatal=True)
    message.reject("its child failed")
    mq.retry_job("new")
    assert states(mq, "new", "b") == ["queued", "failed"]
    assert mq.list_steps("new")[0].state == "failed"
    mq.retry_job("b")
    ask(mq, Gather, one(mq, "q"), name="more", jobs=[job("kids", id="own")])
    mq.cancel_job("new")
    assert states(mq, "old", "b", "own") == ["completed", "queued", "canceled"]


def test_the_rerun_of_a_child_has_no_parent(mq):
    gather_and_ship(mq, "failed", properties={"tenant": "a"}, keep_arguments=False)
    new = mq.rerun_job("b")
    assert (new.parent_id, new.properties) == ("", {})
    assert one(mq, "kids").properties == {"tenant": "a"}
    assert [child.id for child in mq.list_children("old", "all")] == ["a", "b"]


def test_a_step_of_a_chain_needs_its_predecessors_and_runs_alone(world, mq):
    jobs = [job("q", id="a", retain="1s"), job("q", id="b"), job("q", id="c")]
    mq.enqueue_batch(chain(*jobs, on_failure=job("kids", id="undo")))
    finish(mq)
    finish(mq, "failed")
    finish(mq, queue="kids")
    with pytest.raises(InvalidArgument, match="after job 'b', which has not completed"):
        mq.rerun_job("c")
    assert mq.rerun_job("undo").state == "queued"
    finish(mq, queue="kids")
    assert mq.rerun_job("b").after == ["a"]
    finish(mq)
    assert states(mq, "b", "c") == ["failed", "canceled"]
    mq.retry_job("b")
    finish(mq)
    finish(mq)
    with pytest.raises(InvalidArgument, match="no job before it has failed"):
        mq.rerun_job("undo")
    world.later(2 * HOUR)
    with pytest.raises(InvalidArgument, match="after job 'a', which is no longer retained"):
        mq.rerun_job("b")


def test_an_unneeded_failure_job_is_a_result_but_no_input(mq):
    mq.enqueue("q", id="old")
    children = chain(job("kids"), on_failure=job("kids", id="undo"))
    ask(mq, Gather, one(mq, "q"), name="all", jobs=children)
    mq.enqueue("kids", id="next", after="undo")
    finish(mq, queue="kids")
    message = one(mq, "q")
    save(mq, message, "step", "ship")
    message.complete()
    assert names(mq, mq.rerun_job("old", from_step="ship")) == ["all"]
    with pytest.raises(InvalidArgument, match="after job 'undo', which has not completed"):
        mq.rerun_job("next")


def test_the_rerun_of_a_schedules_run_is_no_run(world, mq):
    mq.create_schedule("s", cron="@every 1h", job=job("q", "tick"))
    world.later(HOUR)
    [run] = mq.list_jobs()
    finish(mq, "failed")
    before = mq.schedule_runs("s", queue="q")
    assert before
    mq.rerun_job(run)
    finish(mq)
    assert mq.schedule_runs("s", queue="q") == before


def bulk_retry(mq, **options):
    """Returns the count and the jobs that were left out, which a dry run must predict."""
    results = []
    for dry_run in (True, False):
        reports = []
        count = mq.retry_matching(
            state="failed", dry_run=dry_run, progress=reports.append, **options
        )
        results.append((count, [*reports[-1].already_rerun]))
    assert results[0] == results[1]
    return results[0]


@pytest.mark.parametrize(
    ("endings", "expected"),
    [
        (["queued"], (0, ["0"])),
        (["completed"], (0, ["0"])),
        (["deleted"], (0, ["0"])),
        (["canceled"], (1, [])),
        (["failed"], (1, ["0"])),
        (["failed", "completed"], (0, ["0", "1"])),
    ],
)
def test_a_bulk_retry_leaves_out_a_job_that_was_rerun(mq, endings, expected):
    mq.enqueue("q", CALL, id="0")
    finish(mq, "failed")
    for number, ending in enumerate(endings):
        new = mq.rerun_job(str(number), id=str(number + 1))
        if ending == "deleted":
            mq.delete_matching(job=new.id)
        elif ending != "queued":
            finish(mq, ending)
    assert bulk_retry(mq) == expected
    if expected[1]:
        with pytest.warns(UserWarning, match="a rerun has taken over .*: '0'"):
            mq.retry_matching(queue="q")
        assert bulk_retry(mq, job="0") == (1, [])


@pytest.mark.filterwarnings("ignore:.*has an id of its own")
@pytest.mark.parametrize("rerun", ["parent", "child"])
def test_a_bulk_retry_does_not_repeat_a_reruns_work_through_a_gather(mq, rerun):
    mq.enqueue("q", CALL, id="parent")
    ask(mq, Gather, one(mq, "q"), name="g", jobs=[job("kids", id="child")])
    finish(mq, "failed", "kids")
    save(
        mq,
        message := one(mq, "q"),
        "gather",
        "g",
        msgspec.to_builtins(mq.get_job("child")),
        fatal=True,
    )
    message.reject("JobFailed")
    mq.rerun_job(rerun)
    assert bulk_retry(mq, restore=True) == (0, ["parent", "child"])


def test_a_canceled_job_is_previewed_and_resumed_and_keeps_all_warnings(mq):
    mq.enqueue("q", CALL, id="old")
    save(mq, one(mq, "q"), "step", "charge")
    mq.cancel_job("old")
    assert (
        mq.preview_rerun("old").repeated
        == mq.preview_rerun("old", keep=["charge"]).kept
        == ["charge"]
    )
    assert "it is not listed" in mq.preview_rerun("old", keep="charge").warnings[0]
    [warning] = mq.preview_rerun("old", resume=True).warnings
    with pytest.warns(UserWarning, match="idempotency key"):
        mq.rerun_job("old", resume=True, id="new")
    assert names(mq, "new") == ["charge"]
    assert "already exists" in mq.preview_rerun("old", id="new").warnings[0]
    message = one(mq, "q")
    for text in ("first", "second", "first"):
        ask(mq, SaveStepErrors, message, errors={0: {"warnings": {"a cause": text}}})
    assert mq.get_job("new").warning == f"{warning}. first. second"


@pytest.mark.parametrize(("second_try", "count"), [("completed", 0), ("failed", 1), ("retry", 0)])
def test_a_bulk_retry_leaves_out_a_failed_rerun_that_a_later_try_has_replaced(
    world, mq, second_try, count
):
    mq.enqueue("q", CALL, id="old")
    finish(mq, "failed")
    mq.rerun_job("old", id="first")
    finish(mq, "failed")
    world.later(SECOND)
    assert "already rerun as 'first'" in mq.preview_rerun("old").warnings[0]
    mq.retry_job("old") if second_try == "retry" else mq.rerun_job("old")
    finish(mq, "failed" if second_try == "failed" else "completed")
    assert bulk_retry(mq) == (count, ["first"] if second_try == "retry" else ["old", "first"])


def test_the_reruns_of_a_completed_job_are_independent(mq):
    mq.enqueue("q", CALL, id="old")
    finish(mq)
    for number in (8, 9):
        mq.rerun_job("old", kwargs={"a": number})
        finish(mq, "failed")
    assert bulk_retry(mq) == (2, [])
