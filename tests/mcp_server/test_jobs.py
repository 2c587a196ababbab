"""An agent enqueues, runs and inspects jobs."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from itertools import product

import mqlite
from mqlite.embedded import Embedded
from mqlite.requests.resumable import Gather, Park
from mqlite.requests.settling import Release
from mqlite.types.activity import AttemptReport

from .support import Agent


def test_one_agent_waits_for_the_result_of_another(agent: Agent, url: str, mq: Embedded) -> None:
    mq.create_queue("q")
    [job] = agent.ok("enqueue", queue="q", body="größer", subject="count")["jobs"]
    assert [(each.text, each.subject) for each in mq.peek("q")] == [("größer", "count")]
    [message] = agent.ok("receive", queue="q")["messages"]
    assert message["job_id"] == job["id"]
    lease = {field: message[field] for field in ("seq_number", "lock_token")}
    refused = agent.call("complete", queue="q", result="six letters", **lease)
    assert refused.text.startswith("error: invalid_argument: result must be JSON")

    def wait() -> object:
        while True:
            found = Agent(url).ok("get_job", id=job["id"], wait_time_ms=20_000)
            if found["state"] != "running":
                return found["result"]

    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(wait)
        try:
            agent.ok("complete", queue="q", result='{"letters": 6}', **lease)
        finally:
            mq.cancel_job(job["id"])  # or a failure would leave it waiting
        assert waiting.result() == {"letters": 6}


def test_a_workflow_is_enqueued_once_listed_and_canceled(agent: Agent, mq: Embedded) -> None:
    mq.create_queue("q")
    for _ in range(2):
        agent.ok("enqueue", queue="q", body="", id="a", delay_ms=1000, unique="u")
        agent.ok("enqueue", queue="q", body="", id="b", after=["a"], group_id="g")
    assert agent.ok("enqueue", queue="q", body="", unique="u")["jobs"][0]["duplicate"]
    listed = agent.ok("list_jobs", workflow="a")["jobs"]
    assert [(job["id"], job["state"]) for job in listed] == [("b", "blocked"), ("a", "scheduled")]
    assert agent.ok("cancel_job", id="a", reason="late")["error"] == "late"
    assert agent.ok("get_job", id="b")["state"] == "canceled"
    assert agent.call("get_job", id="nobody").code == "not_found"


def test_a_failed_job_is_found_by_its_arguments_and_retried(agent: Agent, mq: Embedded) -> None:
    mq.create_queue("q")
    mq.enqueue("q", "order 8", after=mq.enqueue("q", "order 7", id="a"), id="b")
    mq.receive("q")[0].reject()
    [found] = agent.ok("find_jobs", arguments="order 7")["jobs"]
    assert (found["id"], found["arguments"]) == ("a", "order 7")
    assert agent.ok("retry_job", id="a")["restored"] == ["b"]


def test_starts_that_did_not_count_are_listed(agent: Agent, mq: Embedded) -> None:
    mq.create_queue("q")
    job = mq.enqueue("q")
    [message] = mq.receive("q")
    lease = {"seq_number": message.seq_number, "lock_token": message.lock_token}
    mq.do(Release(queue="q", **lease, attempt=AttemptReport(worker="w")))
    assert [each["outcome"] for each in agent.ok("list_attempts", id=job.id)["attempts"]] == [
        "released"
    ]


def test_an_agent_sees_what_a_job_waits_for_and_signals_it(agent: Agent, mq: Embedded) -> None:
    mq.create_queue("q")
    mq.enqueue("q", id="a")
    [message] = mq.receive("q")
    lease = {"seq_number": message.seq_number, "lock_token": message.lock_token}
    mq.do(Gather(queue="q", **lease, name="parts", jobs=[mqlite.job("q") for _ in range(40)]))
    assert agent.ok("list_steps", id="a")["waiting"]["name"] == "parts"
    results = [[str(number).ljust(100)] * 20 for number in range(40)]
    mq.complete_batch("q", mq.receive("q", max_messages=40), results=results)
    children, start = [], 0
    while start is not None:  # they do not fit into one response
        page = agent.ok("list_children", id="a", name="parts", start=start)
        children, start = children + page["jobs"], page.get("next_offset")
    assert [each["seq_number"] for each in children] == [*range(2, 42)]
    assert "duplicate" not in agent.ok("signal_job", id="a", name="go", value='{"ok": true}')
    assert agent.ok("signal_job", id="a", name="go")["duplicate"]
    assert agent.ok("list_steps", id="a")["steps"][-1]["value"] == {"ok": True}


def test_a_mistyped_signal_gets_a_hint(agent: Agent, mq: Embedded) -> None:
    mq.create_queue("q")
    mq.enqueue("q", id="a")
    [message] = mq.receive("q")
    lease = {"seq_number": message.seq_number, "lock_token": message.lock_token}
    mq.do(Park(queue="q", **lease, kind="wait", name="approved"))
    result = agent.ok("signal_job", id="a", name="approve")
    assert result["awaited_signal"] == "approved"
    assert "waits for the signal 'approved'; send that one" in result["hint"]
    assert "hint" not in agent.ok("signal_job", id="a", name="approved")


def test_jobs_are_listed_and_deleted_by_property(agent: Agent, mq: Embedded) -> None:
    mq.create_queue("q")
    for tenant in "abc":
        mq.enqueue("q", id=tenant, properties={"tenant": tenant})
    for tool in ("list_jobs", "find_jobs"):
        [found] = agent.ok(tool, properties={"tenant": "a"})["jobs"]
        assert found["properties"] == {"tenant": "a"}
    assert agent.ok("bulk_step", action="delete", properties={"tenant": "a"})["count"] == 1
    for action, name in product(
        ["delete", "cancel"], ["job", "workflow", "group", "queue", "task", "error"]
    ):
        refusal = agent.call("bulk_step", action=action, jobs_only=True, **{name: ""})
        assert f"{name} must not be empty; without this filter" in refusal.text
    assert agent.ok("bulk_step", action="delete", job="b", workflow=None)["count"] == 1
    assert [job.id for job in mq.list_jobs()] == ["c"]


def test_an_agent_sees_which_bound_holds_a_job(agent: Agent, mq: Embedded) -> None:
    mq.create_queue("q")
    for job_id in "ab":
        mq.enqueue("q", id=job_id, limit=mqlite.limit("llm", quota=10, cost=6))
    job = agent.ok("get_job", id="b")
    assert (job["cost"], job["limited_by"]) == (6, "quota")
