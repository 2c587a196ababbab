"""Long-lived threads and tasks start through `runtime/lasting.py`, which restarts or reports them."""

import ast
from collections import Counter
from pathlib import Path

import mqlite
from mqlite.runtime import lasting
from mqlite.runtime.lasting import Recovery, new_lasting_thread

STARTERS = {"Thread", "Timer", "new_daemon_thread", "create_task", "ensure_future"}
OTHER_STARTS = {
    # The helpers themselves, and the handlers' tasks, which call `report_failure`.
    "runtime/threads.py": 1,
    "runtime/lasting.py": 2,
    "receiver/execution/task_runner.py": 1,
    # A caller waits for the result or the error.
    "broker/auth.py": 1,
    "broker/polls.py": 2,
    "broker/server/connection.py": 1,
    "client/asynchronous.py": 2,
    "client/send_batching.py": 1,
    "embedded/send_batching.py": 1,
    "integrations/channels/positions.py": 1,
    "receiver/frontend/runs.py": 2,
    "runtime/interrupts.py": 1,
    "tasks/steps/concurrency.py": 1,
    # One call, such as closing a connection, which the next need makes again or can do without.
    "broker/requestlog.py": 1,
    "tasks/steps/writes/marks.py": 1,
    "cli/activity/console.py": 1,
    "embedded/recent_counts.py": 1,
    "mcp/broker.py": 1,
    "receiver/dispatcher/broker_hints.py": 1,
    "receiver/dispatcher/claiming.py": 1,
    "receiver/dispatcher/lease_renewal.py": 1,
    "receiver/frontend/receivers.py": 1,
    "stores/migration_progress.py": 1,
    "stores/postgres/silence.py": 1,
    "supervisor/child.py": 1,
    "tasks/steps/cost_reporting.py": 1,
    # The dispatcher's own class `Timer` starts no thread.
    "receiver/dispatcher/timers.py": 1,
}
"""How many threads or tasks each file starts in another way."""


def test_no_new_thread_or_task_bypasses_the_helper():
    """If this fails, use `lasting.py`. List a thread above only if nothing relies on its life."""
    root, starts = Path(mqlite.__file__).parent, Counter()
    for path in root.rglob("*.py"):
        source = path.read_text(encoding="utf-8")
        if any(f"{name}(" in source for name in STARTERS):
            starts.update(
                path.relative_to(root).as_posix()
                for node in ast.walk(ast.parse(source))
                if isinstance(node, ast.Call)
                and ast.unparse(node.func).rpartition(".")[2] in STARTERS
            )
    assert starts == OTHER_STARTS


def fail_every(seconds, times, monkeypatch):
    """Runs a thread that fails at this interval, and returns the failures that its owner gets."""
    now, failures = [0], []
    monkeypatch.setattr(lasting, "monotonic", lambda: now[0])
    monkeypatch.setattr(lasting, "sleep", lambda _: None)

    def work():
        now[0] += seconds
        if now[0] <= seconds * times:
            raise SystemExit(now[0])

    thread = new_lasting_thread(work, "test", Recovery(on_failure=failures.append))
    thread.start()
    thread.join()
    return [each.code for each in failures]


def test_a_thread_that_keeps_failing_is_reported_and_logs_once_a_minute(monkeypatch, caplog):
    assert fail_every(1, 130, monkeypatch) == [*range(5, 131)]
    assert [each.exc_info[1].code for each in caplog.records] == [1, 2, 3, 4, 5, 60, 120]


def test_rare_errors_are_logged_and_never_add_up_to_a_failure(monkeypatch, caplog):
    assert fail_every(11, 100, monkeypatch) == []
    assert len(caplog.records) == 100
