"""Databases with many rows that the calls in `calls.py` have no reason to read.

An evenly aged site hides faults, because every plan then finds a match soon. So most sites are
*lopsided*: one queue, group or kind of job has nearly all rows.
"""

import os

import msgspec

import mqlite
from mqlite.requests.events import SaveEvents
from mqlite.requests.resumable import Gather
from mqlite.types.job_events import NewEvent

from . import calls

ROWS = int(os.environ.get("MQLITE_SITE_ROWS", "21000"))
START = 1_800_000_000_000
BODY = b"x" * 200


def batches(total, size=1000):
    return (range(first, min(first + size, total)) for first in range(0, total, size))


def drain(mq, queue):
    while messages := mq.receive(queue, max_messages=256):
        mq.complete_batch(queue, messages)


def young(mq, clock, analyze):
    analyze()


def old(mq, clock, analyze):
    """A long history of events, jobs, values and failures, and work for the distant future."""
    for batch in batches(ROWS // 2):
        events = [
            mqlite.publication(BODY, group_id=f"order {n}", idempotency_key=f"old {n}")
            for n in batch
        ]
        mq.publish_batch("orders", events)
        for name in calls.SUBSCRIBERS:
            drain(mq, name)
    for batch in batches(ROWS):
        jobs = [
            mqlite.job("imports", BODY, subject="archive", properties={"tenant": f"t{n % 50}"})
            for n in batch
        ]
        mq.enqueue_batch(jobs)
        drain(mq, "imports")
    mq.create_queue("failing", max_delivery_count=1, lock_duration="1s", dedup_window="1d")
    for batch in batches(ROWS // 3):
        mq.enqueue_batch(mqlite.job("failing", BODY, subject="fail") for _ in batch)
        later = [mqlite.message(BODY, message_id=f"later {n}") for n in batch]
        mq.send_batch("failing", later, delay="30d", ttl="60d")
    while mq.receive("failing", max_messages=256):
        pass
    clock.advance(2000)
    analyze()


def backlog(mq, clock, analyze):
    """One queue has all messages, and the others are empty."""
    for batch in batches(ROWS):
        mq.send_batch("imports", [mqlite.message(BODY, message_id=f"id {n}") for n in batch])
    analyze()


def groups(mq, clock, analyze):
    """The subscribers are behind with many short groups. The statistics do not know the long one."""
    for batch in batches(ROWS // 2):
        events = [
            mqlite.publication(BODY, group_id=f"order {n // 3}", idempotency_key=f"old {n}")
            for n in batch
        ]
        mq.publish_batch("orders", events)
    analyze()
    for batch in batches(ROWS // 5):
        mq.send_batch("orders", [calls.in_long_group(BODY) for _ in batch])


def jobs(mq, clock, analyze):
    """A few workflows came before many plain jobs."""
    for number in range(30):
        calls.workflows(mq, f"early {number}")
        calls.chains(mq, f"early {number}")
    for batch in batches(ROWS):
        mq.enqueue_batch(mqlite.job("imports", BODY, subject="import") for _ in batch)
    analyze()


def limited(mq, clock, analyze):
    """Nearly all jobs wait for one limit, in one tenant's share, or for a job that does."""
    limit = mqlite.limit("provider", concurrency=2, share="large", quota=10**6, cost=9)
    mq.create_queue("slow")
    for batch in batches(ROWS // 2):
        options = {"subject": "slow", "properties": {"tenant": "large"}}
        first = [mqlite.job("slow", BODY, limit=limit, unique=f"u{n}", **options) for n in batch]
        mq.enqueue_batch([*first, *(mqlite.job("slow", after=each, **options) for each in first)])
    analyze()


def fan_out(mq, clock, analyze):
    """One workflow has nearly all children and job events."""
    mq.create_queue("slow")
    mq.enqueue("slow")
    lease = calls.lease_of(calls.take(mq, "slow"))
    for batch in batches(ROWS // 3, 100):
        emitted = [NewEvent(msgspec.Raw(b'"%s"' % BODY))] * len(batch)
        mq.do(SaveEvents(**lease, run_id=1, attempt=1, offset=batch.start, events=emitted))
    for number in range(3):
        pages = [
            mqlite.job("slow", id=f"page {number} {n:030}") for n in range(min(ROWS // 3, 10_000))
        ]
        mq.do(Gather(**lease, name=f"pages {number}", jobs=pages))
        for batch in batches(len(pages), 250):
            mq.complete_batch("slow", mq.receive("slow", max_messages=len(batch)))
        lease = calls.lease_of(calls.take(mq, "slow"))
    mq.complete(**lease)
    analyze()


LARGE_SITES = (old, backlog, groups, jobs, limited, fan_out)


def build(site, mq, clock, analyze):
    for name in "own", "imports", *(f"idle{number}" for number in range(15)):
        mq.create_queue(name)
    mq.create_queue("strict", ordering_mode="strict_fifo", block_on_dead_letter=True)
    mq.create_queue("kept", retain_completed="1d", dedup_window="1d")
    for topic, subscribers in ("orders", calls.SUBSCRIBERS), ("news", ["reader"]):
        mq.create_topic(topic, retain="7d")
        for name in subscribers:
            mq.subscribe(topic, name)

    def clean_and_analyze():
        mq.maintain()
        analyze()

    site(mq, clock, clean_and_analyze)
