"""Every operation of the contract, in short stories that can be repeated.

Each story gets a handle and a new name. It leaves the queues `own`, `strict`, `kept` and `reader`
empty. `imports` and the subscribers of `orders` may have a backlog.
"""

from contextlib import suppress

import msgspec

import mqlite
from mqlite.engine.admin import key_guards
from mqlite.engine.messages import deliveries
from mqlite.requests import (
    activity,
    controls,
    declaring,
    events,
    jobs,
    receiving,
    replays,
    reports,
    reruns,
    resumable,
    schedules,
    sending,
    settling,
    topics,
)
from mqlite.requests.base import CheckName
from mqlite.types.activity import AttemptReport, WorkerReport
from mqlite.types.job_events import NewEvent
from mqlite.types.jobs import JOB_STATES
from mqlite.types.keys import ListenerRights
from mqlite.types.messages import MESSAGE_STATES

SUBSCRIBERS = ("billing", "mail")


def take(mq, queue="own"):
    [message] = mq.receive(queue)
    return message


def lease_of(message):
    return {
        "queue": message.queue,
        "seq_number": message.seq_number,
        "lock_token": message.lock_token,
    }


def finish(mq, queue="own"):
    while messages := mq.receive(queue, max_messages=10):
        mq.complete_batch(queue, messages)


def in_long_group(body):
    """Its priority makes receivers take it before the backlog."""
    return mqlite.message(body, group_id="long", priority=1)


def produce(sender, name):
    """`sender` can also be an outbox."""
    for queue in "own", "imports", "kept":
        sender.send(queue, "x", message_id=name)
        sender.send(queue, "x", group_id=name)
        sender.send_batch(queue, [mqlite.message("x", group_id=name + each) for each in "aab"])
        sender.enqueue(queue, "x", subject="small")
    sender.send_batch("orders", [in_long_group("x")] * 2)
    for topic in "orders", "news":
        for _ in range(2):
            sender.publish(topic, "x", group_id=name, idempotency_key=name)
        batch = [
            mqlite.publication("x", group_id=group, idempotency_key=name + group)
            for group in ("long", "short")
        ]
        sender.publish_batch(topic, batch)


def consume(mq):
    for queue in "own", "imports", "kept", "reader", *SUBSCRIBERS:
        take(mq, queue).complete()
        mq.complete_batch(queue, mq.receive(queue, max_messages=2))
    for queue in "own", "kept", "reader":
        finish(mq, queue)


def messages(mq, name):
    produce(mq, name)
    consume(mq)


def status(mq, name):
    mq.status()


def worker_claims(mq, name):
    for queue, target in ("own", "own"), ("imports", "imports"), ("billing", "orders"):
        for options in {"max_per_group": 3}, {"max_last_deliveries": 0}, {"report_due": True}:
            mq.send_batch(target, [in_long_group("x")] * 3)
            claimed = mq.do(receiving.Receive(queue=queue, max_messages=3, **options)).messages
            seqs = [each.seq_number for each in claimed]
            mq.do(receiving.HasSuccessors(queue=queue, seq_numbers=seqs))
            mq.complete_batch(queue, [(each.seq_number, each.lock_token) for each in claimed])
        mq.receive(queue, max_messages=2, mode="receive_and_delete")
    finish(mq)
    mq.do(receiving.WaitForMessages(queues=["own", "imports", "billing"]))
    mq.do(activity.HasWork(queues=["own", "idle0"]))


def settlements(mq, name):
    for queue, target in ("own", "own"), ("strict", "strict"), ("mail", "orders"):
        mq.send_batch(target, [in_long_group("x")] * 3)
        take(mq, queue).abandon(0)
        mq.release(queue, *take(mq, queue).lease)
        mq.release_batch(queue, [take(mq, queue)])
        (deferred := take(mq, queue)).defer()
        [held] = mq.receive_deferred(queue, [deferred.seq_number])
        mq.do(receiving.ReceiveDeferred(queue=queue, seq_numbers=[held.seq_number]))
        mq.do(settling.Renew(**lease_of(held)))
        mq.renew_batch(queue, [held])
        mq.failures(queue, held.seq_number)
        for _ in range(2):
            mq.complete(queue, *held.lease)
        mq.do(receiving.Receive(queue=queue, receive_attempt_id=name))
        mq.do(receiving.CancelReceive(queue=queue, receive_attempt_id=name))
        release = settling.Release(**lease_of(take(mq, queue)))
        mq.do(settling.SettleBatch(queue=queue, releases=[release]))
        for action in mq.redrive, mq.purge:
            take(mq, queue).reject()
            action(queue, dry_run=True)
            action(queue)
    mq.subscribe(name + "-totals", name + "-large", expr="body_json.total > 1")
    mq.publish(name + "-totals", json={"total": "many"})
    mq.do(sending.Send(queue=name + "-totals", messages=[mqlite.message()], discard_on_expire=True))
    for dry_run in False, False, True:
        mq.redrive(name + "-large", dry_run=dry_run)
    mq.publish(name + "-totals", json={"total": 2}, idempotency_key=name)
    mq.update_message(name + "-large", mq.peek(name + "-large", state="active")[-1], subject="s")
    app = mqlite.App(mq)
    app.task(lambda job: None, name=name + "-alert", queue=name + "-alerts")
    app.subscriber(name + "-alerting", name + "-failing", on_failure=name + "-alert")(print)
    app.prepare()
    mq.publish(name + "-alerting", "x", group_id="g")
    (failed := take(mq, name + "-failing")).reject()
    mq.update_message(name + "-failing", failed.seq_number, properties={"tenant": name})
    finish(mq)
    finish(mq, "strict")


def delays(mq, name):
    first, second = mq.send_batch("own", ["x", "y"], delay="1h")
    mq.cancel("own", first)
    mq.deliver_now("own", [second])
    mq.cancel("own", second, force=True)
    published = mq.publish("orders", "x", delay="1h", idempotency_key=name)
    mq.get_message("orders", published.message_id)
    mq.cancel_message("orders", published.message_id)


def browsing(mq, name):
    mq.send_batch("strict", [mqlite.message("x", group_id=name, message_id=name)] * 3)
    take(mq, "strict").reject()
    for queue in "strict", "imports", "billing":
        for newest_first in False, True:
            mq.peek(queue, newest_first=newest_first, max_messages=3)
            for state in MESSAGE_STATES:
                mq.peek(queue, state=state, newest_first=newest_first, max_messages=3)
    mq.peek("strict", message_id=name)
    mq.peek("strict", group_id=name)
    mq.do(receiving.Peek(queue="strict", explain=True))
    mq.peek("strict", body_bytes=1)
    mq.stats("strict")
    mq.failure_groups("strict", fresh=True)
    mq.status()
    mq.purge("strict")
    finish(mq, "strict")


def keyed_jobs(sender, name):
    """`sender` can also be an outbox."""
    limit = mqlite.limit("key", concurrency=1, rate=1000, share=name)
    for _ in range(2):
        sender.enqueue("own", limit=limit, properties={"tenant": name})
        job = sender.enqueue("own", unique=name)
    sender.signal_job(job, "go")
    sender.enqueue_batch(mqlite.chain(mqlite.job("own"), mqlite.job("own", limit=limit)))


def limits(mq, name):
    keyed_jobs(mq, name)
    mq.set_limit("key", concurrency=2)
    mq.list_limits()
    mq.reset_limit("key")
    finish(mq)
    for _ in range(2):
        debounced = mq.enqueue("own", unique=name, debounce="1h")
    mq.cancel_job(debounced)


def quotas(mq, name):
    limit = mqlite.limit(
        "tokens", quota=10**6, cost=9, count="starts", share=name, share_concurrency=1
    )
    jobs = [mq.enqueue("own", limit=limit, priority=priority) for priority in (0, 0, 1)]
    mq.get_job(jobs[0])
    mq.set_limit("tokens", quota=10**7)
    mq.reset_limit("tokens")
    mq.do(controls.ReportCost.for_message("own", message := take(mq), 3))
    message.complete()
    finish(mq)


def running_job(mq, name):
    job = mq.enqueue("own", "{}", subject="small", limit=mqlite.limit(name, concurrency=5))
    mq.update_job(job, priority=1, kwargs={"data": b"typed"})
    take(mq).reject()
    mq.retry_job(job)
    lease = lease_of(message := take(mq))
    message.report_progress(0.5)
    mq.do(controls.PauseOwnLimit(**lease, pause_ms=1))
    mq.do(activity.RequestStack(id=job.id))
    del lease["queue"]
    mq.do(activity.SaveSnapshot(**lease, attempt=AttemptReport()))
    mq.do(activity.GetStack(id=job.id))
    mq.do(jobs.CanceledJobs(queue="own"))
    mq.do(settling.Complete(**lease_of(message), result="1", type_notes='"Decimal"'))
    mq.get_job(job)
    mq.attempts(job)


def workflows(mq, name):
    job = mq.enqueue("own", "{}", id=name, subject="document")
    lease = lease_of(take(mq))
    mq.do(resumable.SaveCheckpoint(**lease, kind="step", name="a"))
    mq.do(resumable.SaveStepErrors(**lease))
    mq.do(resumable.ConfirmSteps(**lease, names=["a"]))
    mq.do(resumable.GiveBackFailures(**lease, step="a", total=1))
    mq.do(events.SaveEvents(**lease, run_id=1, attempt=1, events=[NewEvent(msgspec.Raw(b"1"))]))
    mq.do(resumable.Park(**lease, kind="wait", name="go"))
    mq.list_jobs(awaiting="go")
    mq.signal_job(job, "go")
    pages = [mqlite.job("own", id=name + page) for page in "ab"]
    mq.do(resumable.Gather(**lease_of(take(mq)), name="pages", jobs=pages))
    for _ in pages:
        take(mq).complete(result=1)
    message = take(mq)
    mq.do(resumable.ReadHistory(seq_number=message.seq_number, lock_token=message.lock_token))
    message.complete(result=2)
    mq.do(events.ReadEvents(id=job.id))
    mq.do(activity.GetTimeline(id=job.id, related=[name + "a"]))
    mq.list_steps(job)
    mq.list_children(job, "pages")
    mq.do(resumable.ListChildren(id=job.id, name="pages", details=True))
    mq.find_jobs(job=job.id)


def rerunning(mq, name):
    workflows(mq, name)
    mq.do(reruns.ListRerunSteps(id=name))
    mq.do(reruns.GetRerunCalls(id=name))
    mq.preview_rerun(name, from_step="pages")
    rerun = mq.rerun_job(name, from_step="pages")
    page = mqlite.job("own", id=name + "c")
    mq.do(resumable.Gather(**lease_of(take(mq)), name="pages", jobs=[page]))
    mq.cancel_job(rerun)
    mq.delete_matching(job=rerun.id)


def continuing(mq, name):
    top = mqlite.job("own", keep_workflow=True)
    mq.enqueue_batch(mqlite.chain(mqlite.job("own"), top))
    take(mq).complete()
    pages = [mqlite.job("own"), mqlite.job("own", delay="1h")]
    mq.do(resumable.Gather(**lease_of(take(mq)), name="pages", jobs=pages))
    for call in mq.cancel_job, mq.cancel_job, mq.retry_job, mq.cancel_job:
        call(top.id)


def chains(mq, name):
    steps = [mqlite.job("own", subject="step") for _ in range(3)]
    first, second, *_ = mq.enqueue_batch(mqlite.chain(*steps, on_cancel=mqlite.job("own")))
    take(mq).reject()
    mq.retry_job(first)
    take(mq).complete(result=1)
    mq.get_job(second)
    mq.list_jobs(workflow=first.id)
    mq.cancel_job(second)
    finish(mq)


def job_lists(mq, name):
    mq.enqueue("own", subject=name, properties={"tenant": name})
    for search in mq.list_jobs, mq.find_jobs:
        search(limit=5)
        search("own", limit=5)
        search(task=name)
        search(properties={"tenant": name})
        for state in JOB_STATES:
            search("idle0", state=state)
    finish(mq)


def searches(mq, name):
    """No index covers these conditions."""
    mq.do(jobs.FindJobs(limit_key="key", share=name))
    mq.find_jobs(state="deferred", limit=5)


def job_states(mq, name):
    for state in sorted({*JOB_STATES} - {"deferred"}):
        mq.list_jobs(state=state, limit=5)


def pausing_an_old_task(mq, name):
    mq.pause_task("archive")
    mq.resume_task("archive")


def rest_deliveries(mq, name):
    """`/v1` calls the engine directly."""
    run = mq.core.store.run
    message_id = mq.publish("orders", "x", priority=2, idempotency_key=name).message_id
    [claimed] = run(deliveries.claim("orders", "mail", 1))
    run(deliveries.extend("orders", "mail", message_id, claimed.lock_token, 1000))
    for _ in range(2):
        batch = deliveries.acknowledge_batch(
            "orders", "mail", [deliveries.SettlementItem(message_id, claimed.lock_token)]
        )
        assert run(
            key_guards.on_allowed_subscription(batch, "orders", "mail", bool, [message_id])
        ) == [None]
    run(deliveries.redrive("orders", "mail", [message_id]))
    run(deliveries.cancel("orders", "billing", message_id, ""))


def pauses(mq, name):
    mq.enqueue("own", subject=name, properties={"tenant": name})
    mq.pause_task(name)
    mq.pause_property("tenant", name)
    mq.enqueue("own", subject=name, properties={"tenant": name})
    calls = [mqlite.job("own", unique=name, properties={"tenant": each}) for each in (name, "b")]
    mq.do(jobs.Enqueue(calls, inherited_properties=["tenant"]))
    mq.list_paused_tasks()
    mq.list_paused_properties()
    mq.resume_task(name)
    mq.resume_property("tenant", name)
    finish(mq)


def bulk_actions(mq, name):
    tenant = {"tenant": name}
    for selection in {"queue": "own"}, {"task": name}, {"properties": tenant}:
        selection["jobs_only"] = "queue" not in selection
        mq.enqueue("own", subject=name, properties=tenant)
        take(mq).reject()
        mq.retry_matching(**selection)
        mq.update_matching(priority=1, **selection)
        mq.cancel_matching(**selection)
        mq.delete_matching(queue="own")


def erasure(mq, name):
    mq.publish("news", "x", group_id=name, idempotency_key=name)
    finish(mq, "reader")
    mq.erase(group_id=name, queue="reader")
    mq.erase(group_id=name, queue="news")
    mq.delete_matching(group_id=name, queue="reader")


def values(sender, name):
    """`sender` can also be an outbox."""
    sender.set_value(name, b"x")
    sender.append_item("list", b"x", id="1")
    sender.get_values([name])
    sender.list_items("list")
    sender.delete_values([name, "list"])


def broadcasts(mq, name):
    position = next(mq.follow(name)).position
    mq.broadcast(name, 1)
    items = mq.follow(name, after=position)
    next(items)
    mq.broadcast(name, 2)
    next(items)


def cron(mq, name):
    for target in "own", "news":
        mq.create_schedule(name, queue=target, cron="0 0 1 1 *")
        mq.update_schedule(name, cron="0 1 1 1 *")
        mq.do(schedules.GetSchedule(queue=target, name=name))
        mq.do(schedules.ListSchedules())
        mq.do(schedules.PageSchedules(limit=5))
        for action in mq.pause_schedule, mq.resume_schedule, mq.run_schedule, mq.schedule_runs:
            action(name)
        finish(mq)
        finish(mq, "reader")
        mq.run_schedule(name)
        mq.delete_schedule(name)
    mq.next_runs("0 0 * * *")
    finish(mq)
    finish(mq, "reader")


def administration(mq, name):
    mq.pause_queue("own")
    mq.resume_queue("own")
    mq.pause_topic("news")
    mq.resume_topic("news")
    mq.update_queue("imports", lock_duration="1m")
    mq.revoke_key(mq.create_key(name.encode().hex()[-32:], name=name, permissions=["send"]).key.id)
    mq.create_queue(name + ",")
    mq.create_key(name.encode().hex()[-31:] + "0", name=name, send_queues=[name + ","])
    mq.list_keys()
    mq.list_queues()
    mq.list_topics()
    mq.list_subscriptions()
    mq.do(topics.ListSubscriptions())
    mq.do(topics.ListSubscriptionsPage(topic="news", after=b"0news\0news\0~".hex()))
    rights = ListenerRights(max_subscriptions=10_000)
    for _ in range(2):
        mq.do(
            topics.SubscribeAsListener(
                topic=name + "-t", name=name + "-s", ttl_ms=1000, rights=rights
            )
        )
    mq.test_filter("true")
    mq.do(reports.GetResultLimit())
    mq.do(topics.CheckSubscription(topic="news", name="reader"))
    mq.do(activity.Heartbeat(worker=WorkerReport(id=name)))
    mq.do(activity.DrainWorker(id=name))
    mq.list_workers()
    for kind in "task", "limit", "property":
        mq.do(CheckName(kind=kind, name="mistyped", value="x"))


def regrouping(mq, name):
    mq.create_queue(name)
    mq.send(name, "x", group_id="a")
    mq.enqueue(name)
    mq.update_queue(name, ordering_mode="strict_fifo", block_on_dead_letter=True)
    mq.update_queue(name, ordering_mode="standard", block_on_dead_letter=False)
    mq.delete_queue(name, discard_messages=True)


def replaying(mq, name):
    mq.create_topic(name, retain="1h")
    mq.do(topics.DeclareSubscription(topic=name, name="first"))
    mq.publish(name, "x", group_id="a", idempotency_key=name)
    mq.subscribe(name, "late", since="1h")
    mq.replay("late", since="1h", dry_run=True)
    mq.do(replays.Replay(queue="late", since_ms=0, id=name))
    mq.do(replays.ContinueReplay(queue="late", cursor=name))
    with suppress(mqlite.NotFound):
        mq.cancel_replay("late")
    mq.unsubscribe(name, "late", discard_messages=True)
    mq.do(topics.DeleteSubscription(topic=name, name="first", force=True))
    for hour in 1, 2:
        app = mqlite.App(mq, queues=[f"{name}.tasks"], lock_duration=f"{hour}m")
        app.task(lambda: None, name=name, queue=f"{name}.tasks", cron=f"0 {hour} 1 1 *")
        app.prepare()
    mq.do(activity.Heartbeat(worker=WorkerReport(id=name, declaration_digests=["0"])))
    mq.do(declaring.CompareDeclarations(names=[name]))
    mq.delete_queue(f"{name}.tasks")
    mq.delete_topic(name, discard_messages=True)


def monitoring(mq, name):
    mq.observe()
    mq.list_stats()
    mq.history()
    mq.do(reports.ObserveRecent())
    mq.do(reports.ListRecentStats())
    mq.task_stats()
    mq.failure_groups()


def leave_work_for_maintenance(mq, name):
    """All of it is due within two minutes."""
    finish(mq)
    mq.send("own", "x", group_id=name)
    take(mq)
    mq.send("own", "x", delay=1, group_id=name)
    mq.send("own", "x", ttl=1, group_id=name)
    mq.cancel_job(mq.enqueue("own", retain=1, properties={"tenant": name}))
    mq.set_value(name, b"x", ttl=1)
    mq.create_topic(name, retain="1m")
    mq.subscribe(name, name + "-reader")
    mq.update_queue(name + "-reader", retain_completed=1)
    mq.publish(name, "x", idempotency_key=name)
    finish(mq, name + "-reader")
    mq.create_schedule(name, queue="news", cron="* * * * *")


FREQUENT = (messages, worker_claims, status)
OTHERS = (
    *(settlements, delays, browsing, limits, running_job, workflows, rerunning, chains, job_lists),
    *(pauses, bulk_actions, erasure, values, cron, administration, regrouping, replaying),
    *(searches, job_states, pausing_an_old_task, rest_deliveries, quotas, continuing, monitoring),
    broadcasts,
)
