"""Schedules of tasks on the command line."""

import json
import sys
from types import SimpleNamespace

import mqlite
from mqlite import App, limit


def test_a_schedule_gets_and_keeps_the_job_of_a_task(ok, cli, tmp_path, monkeypatch):
    app = App(tmp_path / "jobs.db")
    monkeypatch.setitem(sys.modules, "reports", SimpleNamespace(app=app))
    monkeypatch.setattr(sys, "path", [*sys.path])

    @app.task(name="report", queue="slow", limit=limit("{tenant}", concurrency=1))
    def report(tenant: int): ...

    def stored():
        [schedule] = json.loads(ok("schedules", "list", "--app", "reports:app", "--output", "json"))
        return schedule

    named = ("r7", "--app", "reports:app", "--cron")
    mqlite.open(tmp_path / "jobs.db").close()
    assert "queue=slow" in ok(
        "schedules", "create", *named, "@daily", "--task", "report", '{"args": [7]}'
    )
    before = stored()
    assert before["job"]["limit"]["key"] == "7"
    ok("schedules", "update", *named, "@weekly")
    assert all(stored()[field] == before[field] for field in ("job", "message", "clock_change"))
    ok("schedules", "update", *named, "@weekly", "--priority", "5")
    assert stored()["message"] == before["message"] | {"priority": 5}
    for cause, words in {
        "has no task": ("other",),
        "tenant": ("report",),
        "does not fit": ("report", "[7"),
        "int": ("report", '{"args": ["x"]}'),
    }.items():
        assert cause in cli("schedules", "update", *named, "@daily", "--task", *words).err
    assert stored()["cron"] == "@weekly"
    assert (
        "needs --app" in cli("schedules", "create", "r", "--cron", "@daily", "--task", "report").err
    )
