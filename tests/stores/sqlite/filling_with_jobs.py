"""Jobs fill a small disk, and what their attempts store fills the reserve:
`filling_with_jobs.py FOLDER LIMIT ENDING SIZE WAY_OUT`."""

from __future__ import annotations

import os
import random
import resource
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import mqlite

FOLDER, LIMIT, ENDING, SIZE, WAY_OUT = sys.argv[1:]
PATH = Path(FOLDER, "mq.db")
TEXT = "x" * int(SIZE)
STATE = {"result": "completed", "rejection": "failed", "retry": "scheduled"}[ENDING]
CLOCK = mqlite.ManualClock()


@contextmanager
def until_full() -> Iterator[None]:
    try:
        yield
    except mqlite.Unavailable as error:
        if error.reason != "disk_full":
            raise


def enqueue_until_full(mq: mqlite.Embedded) -> None:
    """With random ids, so that a deletion rewrites many pages of their index."""
    ids = random.Random(1)
    mq.create_queue("q", lock_duration="1m")
    with until_full():
        while True:
            mq.enqueue_batch([mqlite.job("q", id=ids.randbytes(16).hex()) for _ in range(100)])
            mq.vacuum()  # a checkpoint: the log stays small, and the jobs get its space


def work_until_full(mq: mqlite.Embedded) -> None:
    """Goes on after a refusal, as a worker does, so that all the space is used."""
    report = mqlite.AttemptReport(worker="worker", error_type="Error", traceback=TEXT)
    with until_full():
        while messages := mq.receive("q", max_messages=20):
            for message in messages:
                settle(mq, message, report)
        raise AssertionError("the jobs did not fill the disk")
    for _ in range(100):
        with until_full():
            for message in mq.receive("q"):
                settle(mq, message, report)


def settle(mq: mqlite.Embedded, message: mqlite.Message, report: mqlite.AttemptReport) -> None:
    lease = "q", message.seq_number, message.lock_token
    if ENDING == "result":
        mq.complete(*lease, result=TEXT, attempt=report)
    elif ENDING == "rejection":
        mq.reject(*lease, "why", TEXT, attempt=report)
    else:
        mq.abandon(*lease, delay="1000d", error=TEXT, attempt=report)


def run(*arguments: str) -> None:
    command = [sys.executable, "-m", "mqlite", *arguments]
    subprocess.run(command, env=os.environ | {"MQLITE_DB": str(PATH)}, check=True)


def delete(mq: mqlite.Embedded) -> None:
    assert mq.list_jobs(state=STATE)
    if WAY_OUT == "command":
        run("bulk", "delete", "--state", STATE)
    elif WAY_OUT.endswith("retention"):
        if WAY_OUT.startswith("purge"):
            assert mq.purge("q").complete
        CLOCK.advance(2 * 24 * 3600 * 1000)
        mq.maintain()
    else:
        mq.delete_matching(state=STATE)
    assert not mq.list_jobs(state=STATE)


def crash_on_a_full_disk() -> None:
    if not (child := os.fork()):
        mq = mqlite.open(PATH, clock=CLOCK, share=True)
        enqueue_until_full(mq)
        mq.receive("q", max_messages=250)  # recovering these leases needs space
        work_until_full(mq)
        os.kill(os.getpid(), signal.SIGKILL)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGKILL


def main() -> None:
    if LIMIT == "file size":
        resource.setrlimit(resource.RLIMIT_FSIZE, (2 * 1024 * 1024, resource.RLIM_INFINITY))
    if crashes := WAY_OUT.endswith("crash"):
        crash_on_a_full_disk()
    with mqlite.open(PATH, clock=CLOCK, share=True) as mq:
        if not crashes:
            enqueue_until_full(mq)
            work_until_full(mq)
        delete(mq)
        before = mq.stats("q").active
        for message in mq.receive("q", max_messages=3):
            settle(mq, message, mqlite.AttemptReport())
        assert mq.stats("q").active == before - 3
        mq.delete_matching(queue="q", jobs_only=True)
    run("send", "q", "sends resume without a worker or broker")


if __name__ == "__main__":
    main()
