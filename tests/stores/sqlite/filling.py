"""Queues on a full disk, in a process of their own: `filling.py FOLDER SCENARIO`. The folder is
a small disk."""

from __future__ import annotations

import os
import resource
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import mqlite

FOLDER = Path(sys.argv[1])
PATH = FOLDER / "mq.db"
OTHER = FOLDER / "other"
BODY = b"x" * 1024
MESSAGES = 10_000


def fill() -> None:
    """Somebody else takes all the room there is."""
    with OTHER.open("ab", buffering=0) as file:
        for size in (64 * 1024, 512):
            with suppress(OSError):
                while True:
                    file.write(bytes(size))


def refused(call: Callable[[], object]) -> bool:
    try:
        call()
    except mqlite.Unavailable as error:
        if error.reason != "disk_full":
            raise
        return True
    return False


def send_until_refused(mq: mqlite.Embedded, body: bytes = BODY) -> None:
    while not refused(lambda: mq.send("q", body)):
        pass


def drain(mq: mqlite.Embedded) -> int:
    drained = 0
    while messages := mq.receive("q", max_messages=100):
        for message in messages[:10]:
            mq.complete("q", message.seq_number, message.lock_token)
        mq.complete_batch("q", messages[10:])
        drained += len(messages)
    return drained


def opened() -> mqlite.Embedded:
    return mqlite.open(PATH, clock=mqlite.ManualClock())


def full(mq: mqlite.Embedded) -> int:
    """A queue with many messages on a disk that is full; how many."""
    mq.create_queue("q", lock_duration="1m")
    mq.send_batch("q", [BODY] * MESSAGES)
    mq.maintain()
    fill()
    send_until_refused(mq)
    return mq.stats("q").total


def consumers_go_on() -> None:
    with opened() as mq:
        sent = full(mq)
        assert drain(mq) == sent >= MESSAGES
        OTHER.unlink()
        mq.maintain()
        assert mq.status().warnings == []
        mq.send("q", BODY)


def sends_come_back_by_what_was_drained() -> None:
    with opened() as mq:
        full(mq)
        mq.receive("q")
        mq.maintain()
        drain(mq)
        mq.maintain()
        mq.send("q", BODY)


def all_but_sends_goes_on() -> None:
    clock = mqlite.ManualClock()
    with mqlite.open(PATH, clock=clock) as mq:
        mq.create_queue("other")
        mq.create_schedule("large", queue="other", cron="* * * * *", body=bytes(1_000_000))
        sent = full(mq)
        messages = mq.receive("q", max_messages=200)
        for message in messages[:50]:
            mq.abandon("q", message.seq_number, message.lock_token)
            mq.renew("q", messages[-1].seq_number, messages[-1].lock_token)
        for message in messages[50:100]:
            mq.reject("q", message.seq_number, message.lock_token)
        fill()  # SQLite has cut the long log of the batch since
        clock.advance(3600 * 1000)
        mq.maintain()
        stats = mq.stats("q")
        assert (stats.locked, stats.dead_lettered) == (0, 50)
        assert mq.stats("other").total == 0  # the run of a schedule is a send
        [message] = mq.receive("q")
        with mq.transaction() as tx:
            tx.complete("q", message.seq_number, message.lock_token)
        mq.purge("q")
        assert mq.stats("q").total == sent - 51
        mq.delete_queue("other")


def results_and_descriptions_leave_half_of_the_reserve() -> None:
    result = "x" * 60_000
    with opened() as mq:
        mq.create_queue("jobs")
        mq.create_queue("large")
        mq.enqueue_batch([mqlite.job("jobs") for _ in range(1000)])
        large = mq.enqueue("large", result * 2)
        sent = full(mq)
        held = [each for _ in range(4) for each in mq.receive("jobs", max_messages=250)]
        assert refused(lambda: mq.complete_batch("jobs", held[:300], results=[result] * 300))
        left = [each for each in held[:400] if refused(partial(each.complete, result=result))]
        assert 50 < len(left) < 350  # the others have used the log and half of the reserve
        for message in left:
            message.complete(result="small")
        for message in held[400:]:
            message.reject("why", result)
        assert mq.peek("jobs", newest_first=True)[0].dead_letter_description.endswith("[truncated]")
        mq.receive("large")[0].complete(result=result)
        assert mq.get_job(large).result == result
        assert drain(mq) == sent


def a_crash_can_be_mended() -> None:
    if not (child := os.fork()):
        mq = opened()
        full(mq)
        mq.receive("q", max_messages=200)
        os.kill(os.getpid(), signal.SIGKILL)
    os.waitpid(child, 0)
    fill()
    with opened() as mq:
        assert mq.stats("q").locked == 0
        assert drain(mq) >= MESSAGES


def large_messages_can_be_drained() -> None:
    body = b"x" * 900_000
    with mqlite.open(PATH) as mq:  # with its maintenance in the background
        mq.create_queue("q", lock_duration="1m")
        mq.create_queue("letters")
        mq.send_batch("letters", [body] * 10)
        for message in mq.receive("letters", max_messages=10):
            message.reject()
        send_until_refused(mq, body)
        sent = mq.stats("q").total
        assert sent > 10
        assert drain(mq) == sent
        assert mq.purge("letters").count == 10
        mq.maintain()
        mq.send("q", body)


def a_limit_of_file_sizes_is_a_full_disk() -> None:
    resource.setrlimit(resource.RLIMIT_FSIZE, (16 * 1024 * 1024, resource.RLIM_INFINITY))
    with mqlite.open(PATH) as mq:
        mq.create_queue("q", lock_duration="1m")
        send_until_refused(mq, BODY * 100)
        sent = mq.stats("q").total
        assert drain(mq) == sent > 10
        mq.maintain()
        mq.send("q", BODY)


def retained_messages_are_shown_and_can_be_freed() -> None:
    clock = mqlite.ManualClock()
    with mqlite.open(PATH, clock=clock) as mq:
        mq.subscribe("t", "q")
        for key in range(100):
            mq.publish("t", BODY * 100, idempotency_key=str(key))
        drain(mq)
        mq.maintain()
        fill()
        send_until_refused(mq, BODY * 100)
        assert mq.status(space=True).space[0].retained_bytes > 10_000_000
        mq.create_queue("q", kind="subscription", retain_completed="1s")
        for _ in range(2):
            clock.advance(61_000)
            mq.maintain()
        mq.send("q", BODY * 100)


if __name__ == "__main__":
    {
        each.__name__: each
        for each in (
            consumers_go_on,
            retained_messages_are_shown_and_can_be_freed,
            sends_come_back_by_what_was_drained,
            all_but_sends_goes_on,
            results_and_descriptions_leave_half_of_the_reserve,
            a_crash_can_be_mended,
            large_messages_can_be_drained,
            a_limit_of_file_sizes_is_a_full_disk,
        )
    }[sys.argv[2]]()
