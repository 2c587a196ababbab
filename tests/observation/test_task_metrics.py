"""Tasks and workers in `/metrics`."""

from __future__ import annotations

import pytest
from prometheus_client.parser import text_string_to_metric_families

import mqlite
from broker.support import Api
from mqlite.broker.serve import serving
from mqlite.requests.activity import Heartbeat
from mqlite.types.activity import HISTOGRAM_BOUNDS_MS, TaskSample, TimeHistogram, WorkerReport

FAMILIES = {
    "mqlite_task_jobs": {"queue", "task", "state"},
    "mqlite_task_attempts_total": {"queue", "task", "outcome"},
    "mqlite_task_waiting_seconds": {"queue", "task"},
    "mqlite_task_running_seconds": {"queue", "task"},
    "mqlite_schedule_runs": {"status"},
    "mqlite_workers": {"state"},
    "mqlite_task_snoozes_total": {"queue", "task"},
    "mqlite_task_paused": {"task"},
    "mqlite_paused_properties": {"property"},
    "mqlite_limit_overrides": {"kind"},
    "mqlite_queue_backlog": {"queue"},
    "mqlite_queue_paused": {"queue"},
    "mqlite_queue_dead_letter_bytes": {"queue"},
    "mqlite_queue_blocked_groups": {"queue"},
    "mqlite_queue_blocked_messages": {"queue"},
    "mqlite_blocked_group_messages": {"queue", "group", "dead_letter"},
}


def scrape(mq: mqlite.Embedded) -> dict[tuple[str, ...], float]:
    with serving(mq, tokens=["secret"], metrics=True) as url:
        text = Api(url, "secret").request("GET", "/metrics").raw.decode()
    found = {}
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            if labels := FAMILIES.get(sample.name) or FAMILIES.get(family.name):
                assert sample.labels.keys() - {"le"} == labels
                found[sample.name, *sample.labels.values()] = sample.value
    return found


@pytest.mark.costly
def test_figures_survive_a_restart(reopen):
    mq = reopen()
    mq.create_queue("q")
    mq.enqueue("q", subject='a "b"')
    mq.send("q", "x", subject="for ada@example.org")
    times = TimeHistogram(
        {HISTOGRAM_BOUNDS_MS.index(100): 2, HISTOGRAM_BOUNDS_MS.index(120): 1}, 300
    )
    sample = TaskSample(queue="q", task='a "b"', succeeded=2, failed=1, running=times)
    mq.do(Heartbeat(worker=WorkerReport(id="w"), batch=1, samples=[sample]))
    found, task = scrape(reopen()), ("q", 'a "b"')
    assert found["mqlite_task_jobs", *task, "queued"] == 1
    assert found["mqlite_task_attempts_total", *task, "failed"] == 1
    assert [found["mqlite_task_running_seconds_bucket", *task, le] for le in ("0.1", "0.25")] == [
        2,
        3,
    ]
    assert found["mqlite_task_running_seconds_sum", *task] == 0.3
    assert found["mqlite_workers", "running"] == 1
    assert "ada" not in str(found)


@pytest.mark.costly
def test_labels_are_bounded(reopen):
    mq = reopen()
    mq.create_queue("q")
    mq.enqueue_batch([mqlite.job("q", subject=f"order {n}") for n in range(500)])
    queued = {key[1:3]: n for key, n in scrape(mq).items() if key[3:] == ("queued",)}
    assert (len(queued), sum(queued.values())) == (101, 500)
    assert queued["q", "(other)"] == 400


@pytest.mark.slow
def test_subjects_of_many_queues_leave_another_queue_its_name(reopen):
    mq = reopen()
    mq.create_queue("q")
    samples = [TaskSample(queue=f"q{n % 10}", task=str(n), succeeded=1) for n in range(2000)]
    samples.append(TaskSample(queue="q", task="mail", failed=1))
    mq.do(Heartbeat(worker=WorkerReport(id="w"), batch=1, samples=samples))
    assert scrape(mq)["mqlite_task_attempts_total", "q", "(other)", "failed"] == 1


@pytest.mark.slow
def test_subjects_of_one_queue_leave_another_queue_its_labels(reopen):
    mq = reopen()
    samples = [TaskSample(queue="billing", task=f"order.{n}", succeeded=1) for n in range(300)]
    samples.append(TaskSample(queue="mail", task="welcome", succeeded=300))
    samples.append(TaskSample(queue="mail", task="reset", failed=20))
    mq.do(Heartbeat(worker=WorkerReport(id="w"), batch=1, samples=samples))
    assert scrape(mq)["mqlite_task_attempts_total", "mail", "reset", "failed"] == 20


@pytest.mark.slow
def test_a_compact_scrape_leaves_out_only_operations_that_were_never_called(reopen):
    def series(path):
        lines = api.request("GET", path).raw.decode().splitlines()
        return {line.rpartition(" ")[0] for line in lines if line[0] != "#"}

    mq = reopen()
    mq.create_queue("q")
    with serving(mq, tokens=["secret"], metrics=True) as url:
        api = Api(url, "secret")
        api.send("q", b"x")
        plain, compact = series("/metrics"), series("/metrics?compact=true")
        assert series("/metrics?compact=True") == series("/metrics?compact=1") == compact
        assert series("/metrics?compact=false") == plain
        assert api.request("GET", "/metrics?compact=ture").status == 400
    assert compact == {each for each in plain if "rpc=" not in each or '/Send"' in each}
    assert len(compact) < 1500 < len(plain)


@pytest.mark.costly
def test_held_jobs_are_no_backlog(reopen):
    mq = reopen()
    mq.create_queue("q")
    for options in {}, {"subject": "t"}, {"limit": mqlite.limit("api", rate=1)}:
        mq.enqueue("q", **options)
    mq.pause_task("t")
    mq.set_limit("api", paused=True)
    mq.enqueue("q", properties={"tenant": "acme"})
    for tenant in "acme", "globex":
        mq.pause_property("tenant", tenant)
    found = scrape(mq)
    assert found["mqlite_queue_backlog", "q"] == 1
    assert found["mqlite_task_paused", "t"] == found["mqlite_limit_overrides", "paused"] == 1
    assert found["mqlite_paused_properties", "tenant"] == 2
    assert "acme" not in str(found)


@pytest.mark.costly
def test_what_waits_for_a_dead_letter_is_no_backlog(reopen):
    mq = reopen()
    mq.create_queue("q", block_on_dead_letter=True)
    group = 'a "b"\n\\'
    dead = mq.send("q", "placed", group_id=group)
    mq.send("q", "canceled", group_id=group)
    mq.enqueue("q", subject="t", group_id=group)
    mq.receive("q")[0].reject()
    mq.send("q", "placed", group_id="other")
    found = scrape(mq)
    assert found["mqlite_queue_backlog", "q"] == found["mqlite_queue_blocked_groups", "q"] == 1
    assert found["mqlite_queue_blocked_messages", "q"] == 2
    assert found["mqlite_blocked_group_messages", "q", group, str(dead)] == 2


@pytest.mark.costly
def test_the_size_of_dead_letters_is_scraped(reopen):
    mq = reopen()
    for name in ("failing", "healthy"):
        mq.create_queue(name)
        mq.send_batch(name, [bytes(10_000)] * 300)
    for message in mq.receive("failing", max_messages=200):
        message.reject()
    found = scrape(mq)
    assert found["mqlite_queue_dead_letter_bytes", "failing"] == pytest.approx(2e6, rel=0.05)
    assert ("mqlite_queue_dead_letter_bytes", "healthy") not in found
