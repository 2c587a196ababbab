"""Stores a marker with every feature that keeps content. It also runs under 0.6.0."""

import logging
import random
import sys
from contextlib import suppress

import mqlite
from mqlite import testing

MARKERS = {"acme": "QzJxErasedWvKy", "beta": "XqZjIntactKwVy"}


def event(tenant, number, size=0):
    text = MARKERS[tenant]
    return {
        "body": f"{text} {number}".ljust(size),
        "group_id": f"{text} {number}",
        "properties": {"tenant": tenant, "note": text},
    } | dict.fromkeys(("subject", "correlation_id", "content_type"), text)


def store_messages(mq, chance):
    mq.create_topic("orders", retain="7d")
    mq.create_queue("plain", retain_completed="1d", dedup_window="1h")
    for name in "billing", "audit", "gone":
        mq.subscribe("orders", name, expr='subject != "unmatched"')
    mq.update_queue("audit", retain_completed="1d", block_on_dead_letter=True)
    for number in range(16):
        for tenant in chance.sample([*MARKERS], 2):
            fields = event(tenant, number, chance.choice([0, 600, 3000]))
            mq.send("plain", **fields, reply_to=MARKERS[tenant])
            mq.publish("orders", **fields, idempotency_key=f"{tenant} {number}" * (number % 2))
    for tenant in MARKERS:
        mq.publish("orders", **event(tenant, 0), delay="1h", idempotency_key=f"{tenant} later")
        mq.publish("orders", **event(tenant, 0) | {"subject": "unmatched"}, idempotency_key=tenant)
    for queue in "plain", "billing", "audit":
        for message in mq.receive(queue, max_messages=100):
            message.abandon(error=message.subject)
        for index, message in enumerate(mq.receive(queue, max_messages=100)):
            match index // 4:
                case 0 | 1:
                    message.complete()
                case 2:
                    message.reject(reason=message.subject, description=message.subject)
                case 3:
                    message.defer()
                case 4:
                    message.abandon(delay="1h", error=message.subject)
                case 5:
                    mq.cancel(queue, message.seq_number, force=True, reason=message.subject)
                case 6:
                    message.release()
    mq.redrive("billing", target="plain", max_messages=2)
    mq.subscribe("orders", "search", since="1h")
    mq.receive("search", max_messages=4, mode="receive_and_delete", attempt_id="")


def store_jobs(mq, chance):
    mq.create_queue("default", retain_completed=chance.choice([0, "1d"]))
    app = mqlite.App(mq)

    @app.task(name="work", keep_logs=True, retries=1, backoff="1h")
    def work(text: str, ending: str = "complete") -> str:
        def fail():
            raise ValueError(text)

        task = mqlite.current_task()
        logging.getLogger("shop").warning("%s", text)
        task.report_progress(0.5, text[:20])
        task.emit(text, id=text[:20])
        task.checkpoint("place", text)
        task.step("fetch", lambda: text)
        with suppress(ValueError):
            task.step("try", fail)
        if ending == "retry":
            fail()
        if ending == "fail":
            raise mqlite.Reject(text)
        if ending == "signal":
            task.wait_signal("first")
            task.wait_signal("second")
        if ending.startswith("gather "):
            task.gather("parts", [work.job(text), work.job(text, ending.removeprefix("gather "))])
        return text

    for tenant, marker in chance.sample([*MARKERS.items()], 2):
        own = work.using(properties={"tenant": tenant, "note": marker}, correlation_id=marker)
        text = marker.ljust(chance.choice([0, 2000]))
        done = own.enqueue(text)
        for ending in "retry", "fail", "gather complete", "gather fail", "gather gather signal":
            own.enqueue(text, ending)
        waiting, canceled = own.enqueue(text, "signal"), own.enqueue(text, "gather signal")
        waiting.signal("first", text)
        own.using(keep_arguments=False).enqueue(text)
        whole = {"keep_workflow": True} if hasattr(mq, "preview_rerun") else {}
        own.using(unique=marker, **whole).enqueue(text * 5)
        for ending in "fail", "signal":
            app.enqueue_batch(
                mqlite.chain(own.job(text, ending), own.job(text), on_cancel=own.job(text))
            )
        app.enqueue_batch(
            mqlite.chain(work.using(delay="1h").job("nobody"), on_cancel=own.job(text))
        )
        testing.work(mq, app._build_workers())
        canceled.cancel(marker)
        done.rerun(from_step="try")
        own.using(unique=marker, debounce="1h").enqueue(text)
        mq.update_job(own.using(delay="1h").enqueue("").id, kwargs={"text": text})
        own.using(limit=mqlite.limit("api", concurrency=1, share=marker), delay="1h").enqueue(text)
        mq.receive("default")


def store_everything(mq, seed):
    store_messages(mq, random.Random(seed))
    store_jobs(mq, random.Random(seed))
    mq.unsubscribe("orders", "gone", discard_messages=True)


if __name__ == "__main__":
    with mqlite.open(sys.argv[1]) as mq:
        if sys.argv[2] == "store":
            store_everything(mq, 3)
        else:
            assert mq.publish(
                "orders", **event("acme", 0), delay="1h", idempotency_key="acme later"
            ).duplicate
