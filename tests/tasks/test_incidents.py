"""Runs the commands of each incident in docs/incidents.md, in order, next to a real worker."""

import os
import re
import shlex
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

import mqlite
from support.patience import PATIENCE_S, eventually
from tasks.test_inspection import output
from tasks.test_worker import kill

HERE = Path(__file__).parent


@pytest.mark.slow
def test_each_incident_is_resolved_in_two_commands(tmp_path):
    page_text = (HERE.parents[1] / "docs/incidents.md").read_text()
    sections = page_text.partition("\n## Bulk actions")[0].split("\n## ")[1:]
    by_incident = [re.findall(r"\$ mqlite (.*)", section) for section in sections]
    assert [1 <= len(commands) <= 2 for commands in by_incident] == [True] * 11
    commands = [command for each in by_incident for command in each]
    shutil.copy(HERE / "documents.py", tmp_path)

    def start(command, stdout=subprocess.PIPE):
        process = subprocess.Popen(
            [sys.executable, "-m", "mqlite", *shlex.split(command)],
            cwd=tmp_path,
            env=os.environ | {"MQLITE_DB": str(tmp_path / "q.db")},
            start_new_session=True,
            stdout=stdout,
            stderr=subprocess.STDOUT,
            text=True,
        )
        stack.callback(kill, stack.enter_context(process))
        return process

    def run(name):
        assert commands[0].startswith(name)
        return output(start(commands.pop(0)))

    def enqueue(task, *args, tenant="acme", **options):
        options |= {"subject": f"documents.{task}", "properties": {"tenant": tenant}}
        return mq.enqueue("default", json={"args": args}, **options)

    def page(tenant="acme"):
        return enqueue("page", 0, "de", tenant=tenant, limit=mqlite.limit("api", concurrency=1))

    def ended(job):
        return mq.get_job(job, wait=PATIENCE_S)

    def states(**filters):
        return sorted(job.state for job in mq.list_jobs(**filters))

    with ExitStack() as stack:
        mq = stack.enter_context(mqlite.open(tmp_path / "q.db"))
        worker = start("worker documents:app --processes=1", stdout=None)
        eventually(mq.list_workers)

        run("tasks pause")
        held = page()
        enqueue("throttled", tenant="other", limit=mqlite.limit("other api", concurrency=1))
        eventually(lambda: any(each.override for each in mq.list_limits()))
        assert "its task is paused" in output(start(f"jobs show {held.id}"))
        assert "page held=1" in output(start("tasks paused"))
        run("tasks resume")
        assert ended(held).attempts == 1

        run("limits set")
        pages = [page() for _ in range(3)]
        ended(pages[1])
        assert "waiting=1 concurrency=1 override-rate=2" in output(start("limits list"))
        run("limits reset")
        assert ended(pages[2]).state == "completed"

        mq.pause_queue("default")
        flood, small = [page() for _ in range(9)], page("small")
        assert "updated=9" in run("bulk update")
        mq.resume_queue("default")
        assert ended(small).finished_at_ms <= min(ended(job).finished_at_ms for job in flood)

        (tmp_path / "bad deploy").touch()
        enqueue("document", "xx", id="doc-1")
        eventually(lambda: states(workflow="doc-1") == ["blocked", "blocked", "failed"])
        broken, slow = mq.list_children("doc-1", "pages")
        assert "AssertionError" in run("jobs show")
        assert "splitting" in run("attempts")

        (tmp_path / "bad deploy").unlink()
        assert "retried=1" in run("bulk retry")
        assert (ended(broken).state, mq.get_job("doc-1").state) == ("completed", "blocked")
        mq.signal_job("doc-1", "approved", "yes")
        mq.signal_job(slow, "scanned")
        assert "KeyError" in ended("doc-1").error

        update_page = commands[0].replace("doc-1", shlex.quote(slow.id))
        updated = run("jobs update")
        assert "kept-signals=approved" in updated
        assert "old arguments" in updated
        output(start(update_page))
        run("jobs retry")
        assert ended("doc-1").result == [["picture for xx", "German"], "yes", "de"]

        run("schedules run")
        eventually((tmp_path / "report").exists)

        enqueue("export", id="export-1")
        eventually((tmp_path / "exporting").exists)
        assert "documents.py" in run("jobs stack")
        run("jobs cancel")
        assert re.search("canceled-by +user", run("jobs show"))

        others = {job.id for job in mq.list_jobs() if job.properties.get("tenant") != "acme"}
        enqueue("upload")
        eventually(lambda: states().count("blocked") == 2)
        assert "would_erase=21" in run("erase")
        erased = run("erase")
        assert "erased=21" in erased
        assert (tmp_path / "refused").exists()
        assert "remain" not in erased
        worker.terminate()
        assert worker.wait(PATIENCE_S) == 0
        assert {job.id for job in mq.list_jobs()} == others

        mq.pause_task("documents.export")
        jobs = [enqueue("export"), page(), page()]
        run("worker")
        assert [mq.get_job(job).state for job in jobs] == ["deferred", "completed", "completed"]
        assert commands == []
