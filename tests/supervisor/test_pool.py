"""One pool for all queues."""

from collections import Counter

import psutil
import pytest

import mqlite
from supervisor.conftest import everywhere
from support.patience import eventually

both_executors = pytest.mark.parametrize("flags", [(), ("--in-process",)])


def fill(site, queues, number):
    for queue in queues:
        site.mq.create_queue(queue)
        site.mq.enqueue_batch([mqlite.job(queue, json=["return", queue]) for _ in range(number)])


@both_executors
def test_the_bound_holds_over_all_queues_and_concurrency_for_each(site, flags):
    site.declare({"a": {"concurrency": 3}, "b": {}, "c": {}}, pool={"max_running": 2})
    names = [f"{queue}{number}" for queue in "abc" for number in range(30)]
    for queue in "abc":
        site.mq.create_queue(queue)
    for name in names:
        site.enqueue("wait", name, name[0])
    site.start(*flags)
    eventually(lambda: len(site.names("began")) == 2)
    site.open(*names)
    eventually(lambda: len(site.names("ended")) == len(names))
    running = Counter()
    for event, name, _ in site.journal():
        running[name[0]] += 1 if event == "began" else -1
        assert running.total() <= 2
        assert max(running["b"], running["c"]) <= 1


@both_executors
def test_strict_order_empties_the_first_queue_first(site, flags):
    site.declare({"low": {}, "high": {}})
    fill(site, ["low", "high"], 100)
    site.start("--max-running=1", "--strict-order", "--queue=high", "--queue=low", *flags)
    eventually(lambda: len(site.names("began")) == 200)
    assert site.names("began") == ["high"] * 100 + ["low"] * 100


def test_queues_are_served_in_proportion_to_their_weights(site):
    site.declare({"a": {}, "b": {}})
    fill(site, "ab", 100)
    site.start("--max-running=1", "--weight=a=3")
    eventually(lambda: len(site.names("began")) >= 100)
    assert abs(site.names("began")[:100].count("a") - 75) <= 1


def test_a_busy_queue_does_not_starve_another(site):
    site.declare({"busy": {}, "rare": {}}, pool={"max_running": 1})
    site.mq.create_queue("rare")
    site.mq.create_queue("busy")
    site.enqueue("return", "rare", "rare")
    site.mq.send_batch("busy", [b'["return", "busy"]'] * 5000)
    site.start("--log-level=warning")
    site.finished("rare")
    assert site.names("began").index("rare") < 1000


@everywhere
@pytest.mark.realtime
def test_a_thousand_queues_need_no_more_threads_or_connections(site):
    queues = [f"q{number}" for number in range(1000)]
    site.declare(dict.fromkeys(queues, {}))  # noqa: RUF024
    for queue in queues:
        site.mq.create_queue(queue)
    site.mq.enqueue_batch([mqlite.job(queue, json=["return", queue]) for queue in queues])
    worker = site.start("--log-level=warning", "--max-running=4")
    eventually(lambda: len(site.names("ended")) == 1000)
    site.enqueue("return", "late", "q777")
    assert site.finished("late").state == "completed"
    for process in (psutil.Process(worker.pid), *psutil.Process(worker.pid).children()):
        assert process.num_threads() < 30
        assert process.num_fds() < 60
    assert site.stop(worker) == 0
