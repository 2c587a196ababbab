"""One of several who enqueue, work on and cancel the same jobs at once."""

from __future__ import annotations

import random
from collections import Counter
from contextlib import suppress
from typing import Any, Final

import mqlite
from mqlite.types.jobs import OutJob

QUEUE: Final = "raced"
CONCURRENCY: Final = 2
_LIMITS: Final = [{"limit": mqlite.limit(key, concurrency=CONCURRENCY)} for key in "ab"]
_OPTIONS: Final[list[dict[str, Any]]] = [{}, {"group_id": "g"}, *_LIMITS, *_LIMITS]


def race(mq: mqlite.MQ, seed: int, rounds: int) -> dict[str, str]:
    """Answers the outcomes of jobs that it was told, by id. The seed decides what is done, not when."""
    dice, told = random.Random(seed), {}

    def job(**more: Any) -> OutJob:
        return mqlite.job(QUEUE, **dice.choice(_OPTIONS), **more)

    for _ in range(rounds):
        jobs = mq.list_jobs(limit=200)
        taken = Counter(each.limit_key for each in jobs if each.state in ("queued", "running"))
        assert max(taken["a"], taken["b"]) <= CONCURRENCY
        live = [each for each in jobs if not each.finished]
        some = dice.sample(live, min(len(live), 2))
        if len(live) < 20:
            fan = [job(after=some), job(), job(unique="once")]
            mq.enqueue_batch(mqlite.chain(fan, [job(), job()], job()))
            mq.enqueue(QUEUE, unique="latest", debounce="1ms", **_LIMITS[0])
        if some and dice.random() < 0.4 and mq.cancel_job(some[0]).state == "canceled":
            told[some[0].id] = "canceled"
        messages = mq.receive(QUEUE, max_messages=3)
        for message in messages:
            message.inputs()  # raises unless all before it are completed
        if messages and dice.random() < 0.3:
            with suppress(mqlite.LockLost):
                failing = messages.pop()
                failing.report_progress(0.5)
                failing.abandon() if dice.random() < 0.7 else failing.reject()
        for message, settled in zip(messages, mq.complete_batch(QUEUE, messages), strict=True):
            if settled.ok:
                told[message.job_id] = "completed"
    return told


def drained(mq: mqlite.MQ) -> bool:
    """Complete what is ready; whether nothing else is left."""
    mq.complete_batch(QUEUE, mq.receive(QUEUE, max_messages=100))
    stats = mq.stats(QUEUE)
    return stats.total == stats.dead_lettered
