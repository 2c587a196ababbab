"""What the settings of a queue, and the commands for messages, do to a task's job."""

import pytest

import mqlite
from mqlite import testing
from mqlite.types.queues import TASK_QUEUE_SETTINGS, QueueSettings

Q = "default"
DONE = "completed"


def held(mq):
    return mq.receive(Q)[0]


def failed(mq):
    held(mq).reject("ByHand")
    return mq


def scheduled(mq):
    held(mq).release(delay="30d")
    return mq


def deferred(mq):
    held(mq).defer()
    return mq


# Each row has the job's final state, and a part of its error.
SETTINGS = [
    ({"lock_duration": "1s"}, DONE, ""),
    ({"max_delivery_count": 2}, "failed", "OSError"),
    ({"max_delivery_count": 4}, DONE, ""),
    ({"max_counts": "deliveries"}, DONE, ""),
    ({"max_counts": "deliveries", "max_delivery_count": 4}, "failed", "counts snoozes"),
    ({"default_ttl": "90s"}, "failed", "TTLExpired"),
    ({"default_ttl": "90s", "dead_letter_on_expire": False}, "canceled", "TTLExpired"),
    ({"dedup_window": "1d"}, DONE, ""),
    ({"ordering_mode": "group_fifo"}, DONE, ""),
    ({"ordering_mode": "strict_fifo"}, DONE, ""),
    ({"dlq_max_age": "1s", "dlq_max_count": 1, "dlq_max_bytes": 1}, DONE, ""),
    (
        {
            "retry_initial_delay": "1d",
            "retry_max_delay": "9d",
            "retry_multiplier": 3,
            "retry_jitter": 0.5,
        },
        DONE,
        "",
    ),
    ({"retain_completed": "1s"}, DONE, ""),
    ({"keep_leases": True}, DONE, ""),
    ({"claim_order": "sequence"}, DONE, ""),
    ({"block_on_dead_letter": True}, DONE, ""),
]
COMMANDS = {
    "peek": (lambda mq, seq: mq.peek(Q), DONE, ""),
    "receive": (lambda mq, seq: held(mq), DONE, ""),
    "receive and delete": (lambda mq, seq: mq.receive(Q, mode="receive_and_delete"), DONE, ""),
    "renew": (lambda mq, seq: held(mq).renew(), DONE, ""),
    "complete": (lambda mq, seq: held(mq).complete(), DONE, ""),
    "release": (lambda mq, seq: held(mq).release(), DONE, ""),
    "abandon": (lambda mq, seq: held(mq).abandon(), DONE, ""),
    "snooze": (lambda mq, seq: held(mq).abandon("1m", snooze=True), DONE, ""),
    "reject": (lambda mq, seq: failed(mq), "failed", "ByHand"),
    "defer": (lambda mq, seq: deferred(mq), "deferred", ""),
    "receive deferred": (
        lambda mq, seq: deferred(mq).receive_deferred(Q, [seq])[0].release(),
        DONE,
        "",
    ),
    "deliver now": (lambda mq, seq: scheduled(mq).deliver_now(Q, [seq]), DONE, ""),
    "cancel": (lambda mq, seq: scheduled(mq).cancel(Q, seq), "canceled", ""),
    "cancel by force": (lambda mq, seq: mq.cancel(Q, seq, force=True), "canceled", ""),
    "redrive": (lambda mq, seq: failed(mq).redrive(Q), DONE, ""),
    "redrive elsewhere": (lambda mq, seq: failed(mq).redrive(Q, target="other"), DONE, ""),
    "purge": (lambda mq, seq: failed(mq).purge(Q), "failed", "ByHand"),
    "pause": (lambda mq, seq: mq.pause_queue(Q), "queued", ""),
    "resume": (lambda mq, seq: (mq.pause_queue(Q), mq.resume_queue(Q)), DONE, ""),
    "delete queue": (
        lambda mq, seq: mq.delete_queue(Q, discard_messages=True),
        "canceled",
        "queue was deleted",
    ),
}


def test_the_table_has_every_setting():
    assert {name for row in SETTINGS for name in row[0]} == {*QueueSettings.__annotations__}


@pytest.mark.parametrize(
    ("change", "state", "error"),
    [*SETTINGS, *COMMANDS.values()],
    ids=[*(" ".join(row[0]) for row in SETTINGS), *COMMANDS],
)
def test_a_job_follows_its_task_or_the_user_is_warned(app, caplog, change, state, error):
    setbacks = [mqlite.Snooze("30s")] * 3 + [OSError()] * 2
    app.task(name="other", queue="other")(lambda: None)

    @app.task(name="poll", retries=3)
    def poll():
        if setbacks:
            raise setbacks.pop()

    is_setting = isinstance(change, dict)
    app.mq.create_queue(Q, **TASK_QUEUE_SETTINGS | (change if is_setting else {}))
    app.prepare()
    assert ("run: mqlite create-queue default" in caplog.text) == (is_setting and state != DONE)
    job = poll.using(group_id="g").enqueue()
    if not is_setting:
        change(app.mq, job.status().seq_number)
    for _ in range(7):
        testing.work(app)
        testing.later(app, "1m")
    assert job.status().state == state
    assert error in job.status().error


def test_the_app_sets_the_lease_and_keeps_other_settings():
    app = mqlite.App(queues=["old", "new"], lock_duration="5m")
    with testing.open_app(app) as mq:
        mq.create_queue("old", dlq_max_count=None, **TASK_QUEUE_SETTINGS)
        app.prepare()
        configs = [queue.config for queue in mq.list_queues()]
    assert [(each.lock_duration_ms, each.dlq_max_count) for each in configs] == [
        (300_000, 0),
        (300_000, -1),
    ]
    with pytest.raises(mqlite.InvalidArgument, match="lock_duration"):
        mqlite.App(lock_duration=-1)


@pytest.mark.parametrize("tenants", [3, 70])
def test_limit_keys_take_turns_while_time_stands_still(app, tenants):
    order = []

    @app.task(limit=mqlite.limit("{tenant}", concurrency=1))
    def export(tenant: int):
        order.append(tenant)

    app.enqueue_batch(export.job(tenant) for tenant in range(tenants) for _ in range(3))
    testing.work(app)
    for start in range(0, 3 * tenants, tenants):
        assert len({*order[start : start + tenants]}) >= tenants - 1
