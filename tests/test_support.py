"""The helpers that keep the tests independent of timing, of each other and of the machine."""

import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest

import mqlite
from mqlite.receiver.dispatcher.timers import TimerScheduler
from support import insight
from support.clock import IdleClock
from support.patience import PATIENCE_S, start

THREADS = """
import threading, pytest
from support import patience

def run_until(event):
    threading.Thread(target=event.wait, name="helper", daemon=True).start()

@pytest.fixture(scope="class")
def stopped():
    yield (event := threading.Event())
    event.set()

class TestShared:
    def test_first(self, stopped): run_until(stopped)
    def test_second(self, stopped): assert threading.active_count() > 1

def test_ending_late():
    threading.Timer(0.05, int).start()

def test_leaking():
    patience.PATIENCE_S = 0
    run_until(threading.Event())

def test_innocent(): pass

class TestSharedAndLeaking:
    def test_first(self, stopped): run_until(threading.Event())
    def test_second(self, stopped): pass
"""


def run_pytest(folder, plugin, code, **variables):
    (folder / "test_it.py").write_text(code)
    variables |= {"PYTHONPATH": str(Path(__file__).parent), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-q", "-p", plugin]
    return subprocess.run(
        command, cwd=folder, env=os.environ | variables, capture_output=True, text=True
    ).stdout


@pytest.mark.costly
def test_a_leaked_thread_fails_its_own_test(tmp_path):
    output = run_pytest(tmp_path, "support.leaks", THREADS)
    assert "7 passed, 2 errors" in output, output
    assert "ERROR at teardown of test_leaking" in output
    assert "TestSharedAndLeaking::test_first left the thread 'helper' running" in output


@pytest.mark.costly
def test_a_contributors_settings_are_hidden(tmp_path):
    code = "import os\ndef test_it(): assert [k for k, v in os.environ.items() if v == 'x'] == ['MQLITE_TEST_SERVER']"
    variables = dict.fromkeys(["MQLITE_DB", "http_proxy", "PGHOST", "MQLITE_TEST_SERVER"], "x")
    assert "1 passed" in run_pytest(tmp_path, "support.environment", code, **variables)


def test_the_clock_stands_still_while_a_timer_runs():
    clock, seen = IdleClock(), []
    began, responded = threading.Event(), threading.Event()

    def request(now):
        began.set()
        responded.wait(PATIENCE_S)
        seen.append(clock.elapsed())
        return clock.elapsed() + 10

    scheduler = TimerScheduler(clock, seen.append)
    scheduler.add(request).wake()
    scheduler.start("timers")
    assert began.wait(PATIENCE_S)
    advancing = start(lambda: [clock.advance(10) for _ in range(50)])
    with pytest.raises(TimeoutError):
        advancing.result(0.05)
    responded.set()
    advancing.result()
    clock.wait_until_idle()
    scheduler.stop(PATIENCE_S)
    assert seen == [*range(0, 510, 10)]


def test_counting_next_to_background_work_is_refused():
    with mqlite.open(":memory:") as mq, pytest.raises(AssertionError, match="pass a ManualClock"):
        insight.in_line(mq.core.store)
