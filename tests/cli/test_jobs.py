"""Jobs on the command line."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import mqlite
from mqlite import testing
from mqlite.broker.serve import serving
from mqlite.clock import ManualClock
from mqlite.embedded import Embedded
from support.patience import PATIENCE_S

from .conftest import Run

Ok = Callable[..., str]


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock(1_800_000_000_000)


@pytest.fixture
def mq(clock: ManualClock, monkeypatch: pytest.MonkeyPatch) -> Iterator[Embedded]:
    """Behind a broker, since a file with a clock of its own is not shared."""
    with mqlite.open(":memory:", clock=clock) as opened, serving(opened, tokens="off") as url:
        opened.create_queue("q", lock_duration="1h")
        monkeypatch.setenv("MQLITE_ENDPOINT", url)
        yield opened


def test_from_enqueue_to_the_result(ok: Ok, cli: Run, mq: Embedded) -> None:
    said = ok("jobs", "enqueue", "q", "two", "words", "--id", "a", "--subject", "count")
    assert said == "ok: action=jobs-enqueue id=a state=queued\n"
    received = ok("receive", "q", "--no-ack")
    assert received.startswith("seq=1 deliveries=1 job=a lock-token=")
    assert received.endswith(' body="two words"\n')
    token = received.split()[3].removeprefix("lock-token=")
    mq.report_progress("q", 1, token, 0.5, "half way")
    assert ok("jobs", "list") == (
        'running   a queue=q subject=count attempts=1 progress=50% note="half way"'
        " arguments=two words\n"
    )
    assert "--result must be JSON" in cli("complete", "q", "1", token, "--result", "two").err
    assert cli("jobs", "wait", "a", "--timeout", "0") == (1, "", "error: job a is still running\n")
    ok("complete", "q", "1", token, "--result", '{"words": 2}')
    assert json.loads(ok("jobs", "wait", "a")) == {"words": 2}
    assert ok("jobs", "show", "a").endswith('\nresult       {"words":2}\n')
    assert cli("jobs", "cancel", "a") == (1, "", "error: job a has already completed\n")


def test_wait_returns_the_result_while_a_worker_has_the_file_open(ok: Ok, database: Path) -> None:
    ok("create-queue", "q", "--lock=1h")
    ok("jobs", "enqueue", "q", "x", "--id=a")
    with mqlite.open(database) as mq, ThreadPoolExecutor() as pool:
        waiting = pool.submit(ok, "jobs", "wait", "a", "--timeout", f"{PATIENCE_S}s")
        mq.receive("q")[0].complete(result=0)
        assert waiting.result() == "0\n"


def test_output_shows_why_a_job_is_waiting(ok: Ok, mq: Embedded) -> None:
    def state(job_id: str, *flags: str) -> object:
        printed = ok("jobs", "enqueue", "q", "x", "--output=json", "--id", job_id, *flags)
        return json.loads(printed)["state"]

    assert [state(id_, "--limit-key=k", "--concurrency=1") for id_ in "ab"] == ["queued", "limited"]
    assert state("c", "--after=a", "--after=b") == "blocked"
    assert state("d", "--at=2100-01-01T00:00:00Z") == "scheduled"
    assert ok("peek", "q", "--state=deferred").splitlines() == [
        'seq=2 state=deferred held=limited deliveries=0 job=b body="x"',
        'seq=3 state=deferred held=blocked deliveries=0 job=c body="x"',
    ]
    assert ok("jobs", "list").splitlines()[:3] == [
        "scheduled d queue=q due=2100-01-01T00:00:00Z arguments=x",
        "blocked   c queue=q waiting-for=2 arguments=x",
        "limited   b queue=q limit-key=k arguments=x",
    ]


def test_retries_report_canceled_and_restored_dependents(ok: Ok, cli: Run, mq: Embedded) -> None:
    mq.enqueue_batch(mqlite.chain(*(mqlite.job("q", id=id_) for id_ in "abc")))
    for command in (["redrive", "q"], ["bulk", "retry", "--queue=q", "--no-restore"]):
        mq.receive("q")[0].reject()
        assert json.loads(cli(*command, "--dry-run", "--output=json").out)["still_canceled"] == [
            *"bc"
        ]
        done = cli(*command)
        assert done.out.endswith("=1 still_canceled=2\n")
        assert "stay canceled: b, c" in done.err
    for command in (["jobs", "retry", "a"], ["bulk", "retry", "--queue=q"]):
        mq.receive("q")[0].reject()
        assert ok(*command).endswith(" restored=2\n")
    assert cli("jobs", "retry", "a") == (
        1,
        "",
        "error: job 'a' is queued; only a failed job is retried\n",
    )


def test_arguments_are_shown_and_searched(ok: Ok, mq: Embedded) -> None:
    ok("jobs", "enqueue", "q", "order-7 \x1b[2J" + "x" * 100, "--id=a")
    ok("jobs", "enqueue", "q", "order-7", "--id=b", "--drop-arguments")
    mq.complete_batch("q", mq.receive("q", max_messages=2))
    [line] = ok("jobs", "list", "--arguments=ORDER-7").splitlines()
    assert line.startswith("completed a ")
    assert line.endswith("x…")
    assert "x" * 100 in (shown := ok("jobs", "show", "a"))
    assert "\x1b" not in line + shown
    assert "arguments" not in ok("jobs", "show", "b")


def test_a_waiting_job_is_shown_and_signaled(ok: Ok, cli: Run, mq: Embedded) -> None:
    app = mqlite.App(":memory:")
    label = app.task(name="label")(lambda parcel: parcel * 2)

    @app.task(name="fulfill")
    def fulfill() -> object:
        task = mqlite.current_task()
        task.step("charge", lambda: {"cents": 5})
        task.gather("labels", [label.job(1), label.job(2)])
        return task.wait_signal("approved", timeout="3d")

    with testing.open_app(app, mq):
        job = fulfill.using(id="a").enqueue()
        testing.work(app)
        shown = ok("jobs", "show", "a")
        assert "\nwaiting      for signal approved until 2027-01-18T08:00:00Z\n" in shown
        assert '\n  completed step charge value={"cents":5}\n' in shown
        assert "\n  completed gather labels completed=2\n    completed " in shown
        found = json.loads(ok("jobs", "show", "a", "--output=json"))
        assert [child["result"] for child in found["children"]["labels"]] == [2, 4]
        assert (len(found["steps"]), found["waiting"]["name"]) == (3, "approved")
        assert ok("jobs", "list").count("awaits-signal=approved") == 1
        assert "must be JSON" in cli("jobs", "signal", "a", "approved", "{broken").err
        assert "duplicate" not in ok("jobs", "signal", "a", "approved", "yes")
        assert "duplicate=true" in ok("jobs", "signal", "a", "approved", "false")
        assert job.result() == "yes"
        assert "is already completed" in cli("jobs", "signal", "a", "other").err


def test_a_failed_job_keeps_a_signal_for_its_retry(cli: Run, mq: Embedded) -> None:
    mq.enqueue("q", id="a")
    mq.receive("q")[0].reject()
    done = cli("jobs", "signal", "a", "amount", "5")
    assert (done.code, "needs a retry" in done.err) == (0, True)
    assert [step.value for step in mq.list_steps("a")] == [5]


def test_a_debounced_enqueue_replaces_the_body_of_the_waiting_job(ok: Ok, mq: Embedded) -> None:
    for draft in "ab":
        said = ok("jobs", "enqueue", "q", draft, "--id", draft, "--unique=u", "--debounce=5s")
    assert said == "ok: action=jobs-enqueue id=a state=scheduled duplicate=true\n"
    assert [message.text for message in mq.peek("q")] == ["b"]


def test_a_quota_is_given_shown_and_overridden(ok: Ok, mq: Embedded) -> None:
    flags = ("--quota=10", "--cost=6", "--per=1h", "--share=t", "--share-concurrency=2")
    for job_id in "ab":
        ok("jobs", "enqueue", "q", "x", "--id", job_id, "--limit-key=k", *flags)
    assert "limited-by quota cost 6" in " ".join(ok("jobs", "show", "b").split())
    ok("limits", "set", "k", "--quota=20", "--share-concurrency=3")
    assert (
        "quota=10 per=3600s share-concurrency=2 quota-used=12 override-quota=20"
        " override-share-concurrency=3"
    ) in ok("limits", "list")
    ok("limits", "set", "plain", "--rate=1")
    with_quota, plain = json.loads(ok("limits", "list", "--output=json"))
    assert with_quota["quota_used"] == 12
    assert "quota" not in str(plain) + ok("limits", "list").splitlines()[1]


def test_rate_retention_and_time_to_live(ok: Ok, mq: Embedded, clock: ManualClock) -> None:
    flags = ("--limit-key=k", "--rate=1", "--per=1h", "--retain=10m", "--ttl=2h")
    for job_id in "ab":
        ok("jobs", "enqueue", "q", "x", "--id", job_id, *flags)
    mq.receive("q")[0].complete()
    for state in ("limited", "queued", "failed"):
        clock.advance(45 * 60_000)
        mq.maintain()
        assert [(job.id, job.state) for job in mq.list_jobs()] == [("b", state)]


@pytest.mark.parametrize(
    ("flags", "problem"),
    [
        (["--concurrency=2"], "a limit needs --limit-key, and"),
        (["--limit-key=k"], "--concurrency, --rate or both"),
        (["--limit-key=k", "--concurrency=1", "--per=1s"], "--per is the period of --rate"),
        (["--limit-key=k", "--rate=0"], "--rate must be 1 to 10000"),
        (["--limit-key=k", "--rate=1", "--cost=0"], "--cost counts against --quota"),
        (["--limit-key=k", "--quota=1", "--cost=2"], "cost 2 is above the quota"),
        (["--limit-key=k", "--share-concurrency=1"], "needs --share"),
        (["--debounce=1s"], "debounce needs unique"),
        (["--after=nobody"], "job 'nobody' does not exist"),
    ],
)
def test_invalid_enqueue_flags_are_refused_and_create_no_job(
    ok: Ok, cli: Run, flags: list[str], problem: str
) -> None:
    ok("create-queue", "q")
    result = cli("jobs", "enqueue", "q", "x", *flags)
    assert (result.code, result.err.count("\n")) == (1, 1)
    assert problem in result.err
    assert ok("jobs", "list") == "(no jobs)\n"


def test_lists_are_filtered_and_paged(cli: Run, ok: Ok, mq: Embedded) -> None:
    def ids(*flags: str) -> str:
        return "".join(job["id"] for job in json.loads(ok("jobs", "list", "--output=json", *flags)))

    mq.create_queue("other")
    mq.enqueue("other", id="b", after=mq.enqueue("q", id="a"))
    mq.enqueue("q", id="c")
    assert (ids("--queue=q"), ids("--state=blocked"), ids("--workflow=a")) == ("ca", "b", "ba")
    assert cli("jobs", "list", "--limit=2").err == "there may be more: --before 2\n"
    assert ids("--limit=2", "--before=2") == "a"


def test_show_names_the_failure_that_stopped_a_workflow(ok: Ok, cli: Run, mq: Embedded) -> None:
    a, b, c = (mqlite.job("q", id=job_id) for job_id in "abc")
    mq.enqueue_batch(mqlite.chain([a, b], c))
    mq.receive("q")[0].reject("Bad", "no\x1b[2J\nway")
    assert ok("jobs", "show", "c").splitlines() == [
        "id           c",
        "state        canceled",
        "queue        q",
        "seq          3",
        "enqueued     2027-01-15T08:00:00Z",
        "finished     2027-01-15T08:00:00Z",
        "after        a",
        "             b",
        "error        it comes after job a, which has failed",
        "",
        "step 1: 1 failed, 1 queued",
        r'  failed    a queue=q attempts=1 error="Bad: no\x1b[2J\nway"',
        "  queued    b queue=q",
        "",
        "step 2: 1 canceled",
        '* canceled  c queue=q error="it comes after job a, which has failed"',
    ]
    assert "\nerror        Bad: no [2J\n             way\n" in ok("jobs", "show", "a")
    assert cli("jobs", "wait", "a") == (1, "", "error: job a has failed: Bad: no [2J way\n")


@pytest.mark.costly
def test_show_abbreviates_a_large_workflow_step(ok: Ok, mq: Embedded) -> None:
    group = [mqlite.job("q", id=f"j{n}", priority=int(n == 500)) for n in range(1001)]
    mq.enqueue_batch(mqlite.chain(group, mqlite.job("q", id="last")))
    mq.receive("q")
    step = ok("jobs", "show", "j900").split("\n\n")[1].splitlines()
    assert [*step[:3], step[-1]] == [
        "step 1: 1000 queued, 1 running",
        "* queued    j900 queue=q",
        "  running   j500 queue=q attempts=1",
        "  and 991 more",
    ]
    assert len(ok("jobs", "show", "last").splitlines()) < 40
    told = json.loads(ok("jobs", "show", "last", "--output=json"))
    assert [job["id"] for job in told["workflow"]] == [*told["after"], "last"]


def test_cancel_can_be_repeated(ok: Ok, cli: Run, mq: Embedded) -> None:
    mq.enqueue("q", id="a")
    for _ in range(2):
        assert ok("jobs", "cancel", "a", "--reason=late").startswith(
            "ok: action=jobs-cancel id=a state=canceled"
        )
    assert cli("jobs", "wait", "a") == (1, "", "error: job a was canceled: late\n")
