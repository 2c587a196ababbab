"""Results arrive unchanged, whichever statement stores them."""

from __future__ import annotations

RESULTS = [1, None, 'a "quoted" \\ text\0', {"list": [1.5, False]}, "é€", "long" * 1000, 0, ""]


def test_results_of_all_sizes_and_characters_in_one_batch(mq):
    mq.create_queue("results")
    jobs = [mq.enqueue("results") for _ in RESULTS]
    done = mq.complete_batch("results", mq.receive("results", max_messages=99), results=RESULTS)
    assert all(each.ok for each in done)
    assert [mq.get_job(job).result for job in jobs] == RESULTS


def test_a_job_on_its_own_is_its_whole_workflow(mq):
    mq.create_queue("results")
    alone, first = mq.enqueue("results"), mq.enqueue("results")
    second = mq.enqueue("results", after=first)
    assert [job.id for job in mq.list_jobs(workflow=alone)] == [alone.id]
    assert [job.id for job in mq.list_jobs(workflow=first)] == [second.id, first.id]
