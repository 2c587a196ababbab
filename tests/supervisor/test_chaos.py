"""Ten thousand healthy jobs among a hundred that end their process."""

import random

import mqlite
from supervisor.conftest import alive
from support.patience import eventually

CAUSES = {
    "segfault": "was killed by SIGSEGV",
    "devour": "--max-memory-per-child is 120 MiB",
    "sleep": "TimeoutError",
    "fork-and-crash": "exited with code 9",
}


def test_every_healthy_job_completes_and_every_bad_one_fails_with_its_cause(site):
    # Healthy jobs have no timeout, so that a slow machine fails none.
    site.declare({"q": {"concurrency": 4}, "timed": {"concurrency": 4, "timeout": "300ms"}})
    for queue in ("q", "timed"):
        site.mq.create_queue(queue, max_delivery_count=2, lock_duration="1h")
    actions = ["return"] * 10_000 + [*CAUSES] * 25
    random.Random(27).shuffle(actions)
    jobs = [
        mqlite.job("timed" if action == "sleep" else "q", json=[action, f"n{n}"], id=f"n{n}")
        for n, action in enumerate(actions)
    ]
    for at in range(0, len(jobs), 500):
        site.mq.enqueue_batch(jobs[at : at + 500])
    worker = site.start("--max-memory-per-child=120MB", "--grace=0", "--log-level=error")

    def left():
        return sum(s.total - s.dead_lettered for s in map(site.mq.stats, ("q", "timed")))

    while before := left():
        eventually(lambda before=before: left() < before)
    for n, action in enumerate(actions):
        job = site.mq.get_job(f"n{n}")
        if action == "return":
            assert (job.state, job.attempts, job.result) == ("completed", 1, job.id)
        else:
            failures = site.mq.failures(job.queue, job.seq_number)
            assert [CAUSES[action] in each.error for each in failures] == [True, True], failures
    assert site.stop(worker) == 0
    assert not any(alive(int(pid)) for pid in {pid for *_, pid in site.journal()})
