"""A deploy names the waiting jobs that its code cannot run, and an update checks its names."""

import json
import subprocess
import sys

import pytest

import mqlite
from mqlite import testing
from mqlite.requests import task_facts
from mqlite.tasks import stranded_jobs

BEFORE = """
@app.task
def remind(user: int): ...
@app.task
def renew(user: int): ...
@app.task
def pay_out(seller: int, amount: int): ...
@app.task
def greet(user: str): ...
"""
BREAKING = """
@app.task
def renew(user: int, plan: str): ...
@app.task
def pay_out(seller: int, cents: int): ...
@app.task
def greet(user: int): ...
"""
COMPATIBLE = """
@app.task(aliases=["tasks.remind"])
def send_reminder(user: int): ...
@app.task
def renew(user: int, plan: str = "free"): ...
@app.task
def pay_out(seller: int, **options): ...
@app.task
def greet(user: str | int): ...
"""
NAMED = [
    "1 waiting job, such as 'remind-0': task 'tasks.remind' is not declared",
    "1 waiting job, such as 'renew-0': task 'tasks.renew' refuses the call (missing a required argument: 'plan')",
    "2 waiting jobs, such as 'pay-0': task 'tasks.pay_out' has no parameter 'amount'",
]


def release(code):
    app = mqlite.App()
    exec(code, {"app": app, "__name__": "tasks"})
    return app


def enqueue_calls(app):
    app.prepare()
    app.tasks["tasks.remind"].using(id="remind-0", delay="7d").enqueue(7)
    app.tasks["tasks.renew"].using(id="renew-0", delay="7d").enqueue(7)
    app.tasks["tasks.greet"].using(id="greet-0", delay="7d").enqueue("private")
    for number in range(2):
        app.tasks["tasks.pay_out"].using(id=f"pay-{number}", delay="7d").enqueue(7, 500)
    app.mq.enqueue("default", json={"path": "a"}, subject="images.resize", delay="7d")


@pytest.mark.parametrize(("code", "named"), [(BREAKING, NAMED), (COMPATIBLE, []), (BEFORE, [])])
def test_prepare_compares_names(stored_app, caplog, code, named):
    old, new = release(BEFORE), release(code)
    with testing.open_app(old, stored_app.mq):
        enqueue_calls(old)
    with testing.open_app(new, stored_app.mq):
        caplog.clear()
        new.prepare()
    assert len(caplog.messages) == len(named)
    assert all(text in caplog.text for text in named)


@pytest.mark.costly
def test_the_commands_name_the_jobs_and_status_also_checks_values(tmp_path):
    def run(*arguments):
        command = [sys.executable, "-B", "-m", "mqlite", *arguments]
        return subprocess.run(command, cwd=tmp_path, text=True, capture_output=True, check=True)

    old = release(BEFORE)
    with mqlite.open(tmp_path / "q.db") as mq, testing.open_app(old, mq):
        enqueue_calls(old)
    other = "@app.task(queue='other')\ndef other(): ..."
    (tmp_path / "tasks.py").write_text(f"import mqlite\napp = mqlite.App('q.db'){BREAKING}{other}")
    warnings = json.loads(run("status", "--app", "tasks:app", "--output", "json").stdout)[
        "warnings"
    ]
    texts = [*NAMED, "task 'tasks.greet' refuses the stored value of 'user'"]
    assert [sum(text in each for each in warnings) for text in texts] == [1] * 4
    assert "private" not in str(warnings)
    log = run("worker", "tasks:app", "--until-empty", "--processes=2").stderr
    assert all(text in log for text in NAMED)
    assert "cannot run" not in run("worker", "tasks:app", "--until-empty", "--queue=other").stderr


def test_a_search_shares_its_limit_and_says_that_more_remain(app, monkeypatch):
    monkeypatch.setattr(
        stranded_jobs, "_ON_REQUEST", stranded_jobs._ON_REQUEST._replace(max_messages=30)
    )
    app.task(lambda user: None, name="task")
    app.prepare()
    for delay, name in (None, "old"), ("1h", "older"):
        for _ in range(40):
            app.mq.enqueue("default", json={"kwargs": {name: 1}}, subject="task", delay=delay)
    search = app._build_workers().describe_stranded_jobs(owns_tasks=True)
    found, [remainder] = app._connection.run(search)
    assert [12 <= int(each.split()[4]) <= 18 for each in found] == [True, True]
    assert remainder.startswith("only the oldest 30 ")


def test_an_operator_without_the_code_cannot_set_an_unknown_parameter(stored_app, monkeypatch):
    task = stored_app.task(lambda user, plan="free": None, name="renew")
    stored_app.task(lambda **options: None, name="open")
    stored_app.prepare()
    waiting, done = task.using(delay="1h").enqueue(7), task.enqueue(7)
    other = stored_app.tasks["open"].using(delay="1h").enqueue()
    done.result()
    for table in "DECLARED", "SIGNATURES":
        monkeypatch.setattr(task_facts, table, {})
    mq = stored_app.mq
    for call, job in (mq.update_job, waiting), (mq.rerun_job, done):
        with pytest.raises(
            mqlite.InvalidArgument, match=r"no parameter 'plna' \(it has user, plan"
        ):
            call(job, kwargs={"plna": "gold"})
        assert "gold" in mq.get_job(call(job, kwargs={"plan": "gold"})).arguments
    assert "any" in mq.update_job(other, kwargs={"any": 1}).arguments


def test_the_callers_own_signature_decides(stored_app):
    job = stored_app.task(lambda user: None, name="renew").using(delay="1h").enqueue(7)
    stored_app.prepare()
    mqlite.App().task(lambda customer, plan="free": None, name="renew")
    assert (
        "gold" in stored_app.mq.update_job(job, kwargs={"plan": "gold"}, unset=["user"]).arguments
    )
    with pytest.raises(mqlite.InvalidArgument, match="no parameter 'user'"):
        stored_app.mq.update_job(job, kwargs={"user": 8})


@pytest.mark.costly
@pytest.mark.parametrize(
    ("code", "finding"),
    [
        ("@app.task(queue='mail')\ndef remind(user: int): ...", ""),
        ("@app.task\ndef remind(user: int): ...", "1 job of task 'tasks.remind' in queue 'mail'"),
        ("@app.task(queue='mail')\ndef remind(user: Literal[1]): ...", "schedule 'weekly'"),
    ],
)
def test_the_check_finds_a_moved_task_and_a_schedule(tmp_path, code, finding):
    old = release("@app.task(queue='mail')\ndef remind(user: int): ...")
    with mqlite.open(tmp_path / "q.db") as mq, testing.open_app(old, mq):
        old.tasks["tasks.remind"].using(delay="7d").enqueue(1)
        mq.create_schedule("weekly", cron="@weekly", job=old.tasks["tasks.remind"].job(2))
    header = "from typing import Literal\nimport mqlite\napp = mqlite.App('q.db')\n"
    (tmp_path / "tasks.py").write_text(header + code)
    command = [sys.executable, "-B", "-m", "mqlite", "status", "--app", "tasks:app", "--check"]
    ran = subprocess.run(command, cwd=tmp_path, text=True, capture_output=True)
    assert (ran.returncode, finding in ran.stderr) == (bool(finding), True), ran.stderr
