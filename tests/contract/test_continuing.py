"""A retry continues a canceled job with `keep_workflow`."""

import pytest

import mqlite
from contract.looks import HOUR, one
from contract.test_gather_repair import gather
from mqlite import InvalidArgument, chain, job


@pytest.fixture(autouse=True)
def _(mq):
    mq.create_queue("q")
    mq.create_queue("kids")


def top(**options):
    return job("q", "x" * 5000, **{"id": "top", "keep_workflow": True} | options)


def states(mq, ids):
    return " ".join(mq.get_job(id_).state for id_ in ids.split())


@pytest.mark.parametrize("bulk", [False, True])
def test_what_the_cancel_has_stopped_continues(mq, world, bulk):
    failure = job("kids", id="alarm")
    mq.enqueue_batch(chain(top(properties={"t": "a"}), job("q", id="next"), on_failure=failure))
    steps = chain(job("kids", id="done"), job("q", id="middle"), job("kids", id="last"))
    gather(mq, "q", *steps, job("kids", id="later", delay="1h"), job("kids", id="unwanted"))
    one(mq, "kids").complete()
    gather(mq, "q", job("kids", id="leaf"))
    mq.cancel_job("unwanted")
    for _ in range(2):
        mq.cancel_matching(properties={"t": "a"}) if bulk else mq.cancel_job("top")
        with pytest.raises(InvalidArgument, match="retry job 'top'"):
            mq.retry_job("leaf")
        assert mq.retry_matching(properties={"t": "a"}, restore=True) == 0
        assert {*mq.retry_job("top").restored} == {
            "middle",
            "last",
            "later",
            "leaf",
            "next",
            "alarm",
        }
        assert states(mq, "done leaf later unwanted") == "completed queued scheduled canceled"
        assert states(mq, "last next alarm") == "blocked blocked blocked"
    message = one(mq, "q")
    assert message.body == b"x" * 5000
    message.complete()
    world.later(HOUR)
    assert states(mq, "next later") == "queued queued"


def test_a_failure_handler_continues_with_its_children(mq):
    mq.enqueue_batch(chain(job("kids"), on_failure=top()))
    one(mq, "kids").reject()
    gather(mq, "q", job("kids", id="leaf"))
    mq.cancel_job("top")
    mq.cancel_job("top")  # A client may repeat its request.
    assert mq.retry_job("top").restored == ["leaf"]


@pytest.mark.parametrize("queue", ["q", "kids"])
@pytest.mark.parametrize("is_released", [False, True])
def test_a_run_must_have_stopped(mq, world, queue, is_released):
    mq.enqueue_batch([top()])
    if queue == "kids":
        gather(mq, "q", job("kids"))
    running = one(mq, queue)
    mq.cancel_job("top")
    with pytest.raises(InvalidArgument, match="may still be running"):
        mq.retry_job("top")
    mq.release_batch(queue, [running]) if is_released else world.later(HOUR)
    assert mq.retry_job("top").state == "queued"


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"keep_workflow": False}, "keep_workflow=True; .* resume=True"),
        ({"keep_arguments": False}, "has keep_arguments=False; .* resume=True"),
        ({}, "without job 'private': .* resume=True"),
    ],
)
def test_a_refusal_names_the_other_way(mq, options, text):
    mq.enqueue_batch([top(**options)])
    gather(mq, "q", job("kids", id="private", keep_arguments=False))
    mq.cancel_job("top")
    with pytest.raises(InvalidArgument, match=text):
        mq.retry_job("top")
    with pytest.raises(InvalidArgument, match="use resume=True" if not options else "arguments"):
        mq.preview_rerun("top", from_step="unknown")


@pytest.mark.parametrize("on_request", [False, True])
def test_a_replaced_job_is_refused(mq, world, on_request):
    mq.enqueue_batch([top(unique="k", debounce=1)])
    world.later(HOUR)
    gather(mq, "q", job("kids"))
    if on_request:
        mq.cancel_job("top")
    mq.enqueue("q", unique="k", debounce=1)
    with pytest.raises(InvalidArgument, match=r"debounce key has replaced it$"):
        mq.retry_job("top")


@pytest.mark.parametrize("was_running", [False, True])
def test_a_deleted_job_is_refused(mq, was_running):
    mq.enqueue_batch([top()])
    if was_running:
        one(mq, "q")
    mq.cancel_job("top")
    mq.delete_matching(job="top")
    with pytest.raises(mqlite.MqliteError, match="erased" if was_running else "does not exist"):
        mq.retry_job("top")


def test_keys_and_limits_apply_as_to_a_failed_job(mq):
    options = {"unique": "k", "limit": mqlite.limit("api", concurrency=1)}
    mq.enqueue_batch([top(**options)])
    mq.cancel_job("top")
    mq.retry_job("top")
    assert mq.enqueue("q", **options).id == "top"
    mq.cancel_job("top")
    mq.enqueue("q", id="other", **options)
    one(mq, "q")
    assert mq.retry_job("top").state == "limited"
    assert mq.enqueue("q", **options).id == "other"


def test_the_message_outlasts_the_retention_of_its_queue(mq, world):
    mq.update_queue("q", retain_completed="1m")
    mq.enqueue_batch([top()])
    mq.cancel_job("top")
    world.later(HOUR)
    assert mq.retry_job("top").state == "queued"


def test_a_child_that_debouncing_has_replaced_is_named(mq):
    mq.enqueue_batch([top()])
    gather(mq, "q", job("kids", id="index", unique="k", debounce="1m"))
    mq.cancel_job("top")
    mq.enqueue("kids", unique="k", debounce="1m")
    with pytest.raises(InvalidArgument, match="without job 'index': a later call"):
        mq.retry_job("top")


def test_a_dependent_without_keep_arguments_keeps_no_message(mq, world):
    private = job("q", "secret", id="private", keep_arguments=False)
    mq.enqueue_batch(chain(top(), job("q", id="next"), private, job("q", id="last")))
    mq.cancel_job("top")
    assert b"secret" not in [body for (body,) in world.rows("SELECT body FROM mqlite_finished")]
    retried = mq.retry_job("top")
    assert (retried.restored, retried.still_canceled[:1]) == (["next"], ["private"])
