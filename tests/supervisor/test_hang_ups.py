"""A worker whose terminal closes, or that gets SIGHUP in another way."""

import os
import signal
import subprocess
import sys
import time
from contextlib import closing, suppress

import psutil
import pytest

import mqlite
from supervisor.conftest import alive
from support.patience import PATIENCE_S, eventually

pytestmark = pytest.mark.skipif(not hasattr(signal, "SIGHUP"), reason="needs SIGHUP")

SHOP = """
import asyncio, multiprocessing, os, signal, time
from pathlib import Path
import mqlite

workers = mqlite.Workers()

def note(event, name="-"):
    with open("journal", "a") as journal:
        journal.write(f"{event} {name} {os.getpid()}\\n")

def take_over():
    def on_hang_up(*arguments):
        if callable(previous):
            previous(*arguments)
        note("handled")
    previous = signal.signal(signal.SIGHUP, on_hang_up)

def job(message):
    action, name = message.json()
    if action == "take over":
        take_over()
    if action == "fork":
        if not (pid := os.fork()):
            os._exit(signal.getsignal(signal.SIGHUP) != signal.SIG_DFL)
        assert os.waitpid(pid, 0)[1] == 0
    note("began", name)
    while action == "wait" and not Path(f"open-{name}").exists():
        time.sleep(0.01)
    if os.environ.get("STYLE") == "forking":  # This flushes the standard streams.
        multiprocessing.get_context("fork").Process().start()

async def async_job(message):
    await asyncio.to_thread(job, message)

STYLE = os.environ.get("STYLE")
if STYLE == "own handler":
    take_over()
workers.worker("q", drain_timeout="1m")(async_job if STYLE == "async" else job)
if __name__ == "__main__":
    with mqlite.open(os.environ["MQLITE_DB"]) as mq:
        workers.run(mq)
"""
PRINTER = """
import os, time, mqlite
app = mqlite.App()

@app.task(name="export", retry_on=TimeoutError, backoff="1h")
def export(ending: str) -> None:
    with open("journal", "a") as journal:
        journal.write(f"began a {os.getpid()}\\n")
    while ending != "prints throughout" and not os.path.exists("open-a"):
        time.sleep(0.01)
    if ending == "file error":
        raise OSError(5, "Input/output error", "receipt.pdf")
    if ending == "device error":
        raise OSError(5, "Input/output error")
    if ending == "socket error":
        raise BrokenPipeError(32, "Broken pipe")
    if ending == "wrapped socket error":
        raise RuntimeError("the outcome is unknown") from BrokenPipeError(32, "Broken pipe")
    while True:
        try:
            print(end="\\r", flush=True)
        except OSError as error:
            if ending == "wrapped error":
                raise RuntimeError("the export has failed") from error
            raise
        time.sleep(0.01)
"""
LOGIN = "import os, sys; os.login_tty(0); os.execvp(sys.argv[1], sys.argv[1:])"
"""Makes standard input the controlling terminal of a command."""
IGNORING = ("sh", "-c", 'trap "" HUP; exec "$@"', "sh")
SEVERAL_REDRAWS_S = 1.5
"""In this time a worker tries to draw its counters more than once."""


@pytest.fixture(autouse=True)
def shop(site):
    (site.folder / "shop.py").write_text(SHOP)
    site.mq.create_queue("q", max_delivery_count=1)


def start_busy(site, *flags, **options):
    site.enqueue("wait", "a")
    worker = site.start(*flags, app="shop:workers", **options)
    site.until("began", "a")
    return worker


def start_busy_and_close_terminal(site, *flags, within=()):
    site.enqueue("wait", "a")
    return close_terminal_during_job(site, "shop:workers", *flags, within=within)


def close_terminal_during_job(site, *arguments, within=(), before_closing=lambda worker: None):
    ours, theirs = os.openpty()
    command = [*within, sys.executable, "-m", "mqlite", "worker", *arguments]
    worker = subprocess.Popen(
        [sys.executable, "-c", LOGIN, *command],
        cwd=site.folder,
        env=os.environ | site.environment,
        stdin=theirs,
    )
    site.workers.append(worker)
    (site.folder / "log").touch()
    os.close(theirs)
    os.set_blocking(ours, False)

    def has_begun():
        # A full terminal would block the worker. Under `nohup`, no process has it open.
        with suppress(OSError):
            os.read(ours, 65536)
        return site.names("began")

    try:
        eventually(has_begun)
        before_closing(worker)
    finally:
        os.close(ours)
    return worker


@pytest.mark.parametrize(
    ("style", "flags"),
    [
        ("sync", ""),
        ("sync", "--processes=2"),
        ("sync", "--in-process"),
        ("async", "--in-process"),
        ("sync", "--reload"),
        ("forking", "--in-process"),
        ("forking", "--log-format=json"),
    ],
)
def test_a_closing_terminal_lets_the_running_job_finish(site, style, flags):
    site.environment["STYLE"] = style
    worker = start_busy_and_close_terminal(site, *flags.split())
    os.killpg(worker.pid, signal.SIGHUP)  # A shell passes the signal on to its jobs.
    time.sleep(SEVERAL_REDRAWS_S)
    assert worker.poll() is None
    site.open("a")
    assert worker.wait(PATIENCE_S) == 129
    assert site.mq.get_job("a").state == "completed"


@pytest.mark.parametrize(
    ("within", "flags"),
    [(("nohup",), ""), (IGNORING, "--max-jobs-per-child=1"), (IGNORING, "--in-process")],
    ids=["nohup", "new children", "in process"],
)
def test_a_worker_that_ignores_the_signal_outlives_its_terminal(site, within, flags):
    worker = start_busy_and_close_terminal(site, *flags.split(), within=within)
    time.sleep(SEVERAL_REDRAWS_S)
    site.open("a")
    site.enqueue("return", "b")
    assert [site.finished(name).state for name in "ab"] == ["completed"] * 2
    assert site.stop(worker) == 0


@pytest.mark.parametrize("order", ["HUP HUP TERM", "TERM HUP HUP"])
def test_it_never_counts_as_a_second_signal(site, order):
    worker = start_busy(site)
    for name in order.split():
        worker.send_signal(signal.Signals[f"SIG{name}"])
        eventually(lambda: "stopping" in site.log)
    eventually(lambda: site.log.count("stopping") == 2)
    site.enqueue("return", "b")
    site.open("a")
    assert worker.wait(PATIENCE_S) == 129
    assert site.mq.get_job("a").state == "completed"
    assert site.names("began") == ["a"]


def test_two_other_signals_still_end_the_wait(site):
    worker = start_busy(site)
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        worker.send_signal(number)
    assert worker.wait(PATIENCE_S) == 129
    assert "some handlers did not finish in time" in site.log


def test_a_child_that_gets_the_signal_too_finishes_its_job(site):
    worker = start_busy(site)
    psutil.Process(site.until("began", "a")).send_signal(signal.SIGHUP)
    worker.send_signal(signal.SIGHUP)
    eventually(lambda: "stopping" in site.log)
    site.open("a")
    assert worker.wait(PATIENCE_S) == 129
    assert site.mq.get_job("a").state == "completed"


@pytest.mark.parametrize("flags", ["", "--in-process"])
def test_the_applications_own_handler_gets_every_signal(site, flags):
    site.environment["STYLE"] = "own handler"
    worker = start_busy(site, *flags.split())
    pid = site.until("began", "a")
    for count in range(1, 4):
        os.kill(pid, signal.SIGHUP)
        site.until("handled", "-", times=count)
    site.open("a")
    site.enqueue("return", "b")
    assert site.until("began", "b") == pid
    assert site.stop(worker) == 0


def test_a_handler_that_a_job_installs_stays(site):
    site.enqueue("take over", "a")
    worker = site.start(app="shop:workers")
    site.finished("a")
    os.kill(pid := site.until("began", "a"), signal.SIGHUP)
    site.until("handled", "-")
    site.enqueue("return", "b")
    assert site.until("began", "b") == pid
    assert site.stop(worker) == 0


@pytest.mark.parametrize("flags", ["", "--in-process"])
def test_a_jobs_fork_has_the_default_action(site, flags):
    site.enqueue("fork", "a")
    site.start(*flags.split(), app="shop:workers")
    assert site.finished("a").state == "completed"


def test_a_worker_in_the_users_own_program_leaves_the_signal_alone(site):
    site.enqueue("wait", "a")
    environment = os.environ | site.environment
    with subprocess.Popen([sys.executable, "shop.py"], cwd=site.folder, env=environment) as program:
        try:
            site.until("began", "a")
        finally:
            program.send_signal(signal.SIGHUP)
        assert program.wait(PATIENCE_S) == -signal.SIGHUP


def enqueue_export(site, ending):
    (site.folder / "printer.py").write_text(PRINTER)
    with closing(mqlite.App(site.folder / "mq.db")) as app:
        app.task(name="export")(lambda ending: None).using(id="a").enqueue(ending)


def state_after_first_error(site):
    eventually(lambda: site.mq.get_job("a").error)
    return site.mq.get_job("a").state


@pytest.mark.parametrize("flags", ["", "--in-process"])
@pytest.mark.parametrize("ending", ["prints throughout", "wrapped error"])
def test_a_job_that_prints_to_a_closing_terminal_is_retried_despite_retry_on(site, flags, ending):
    enqueue_export(site, ending)
    worker = close_terminal_during_job(site, "printer:app", *flags.split())
    site.open("a")
    assert worker.wait(PATIENCE_S) == 129
    assert state_after_first_error(site) == "scheduled"


def test_that_job_is_also_retried_if_ctrl_c_has_begun_the_stop(site):
    def interrupt(worker):
        worker.send_signal(signal.SIGINT)
        eventually(lambda: any(each.state == "draining" for each in site.mq.list_workers()))

    enqueue_export(site, "prints throughout")
    worker = close_terminal_during_job(site, "printer:app", before_closing=interrupt)
    assert worker.wait(PATIENCE_S) == 129
    assert state_after_first_error(site) == "scheduled"


@pytest.mark.parametrize("ending", ["prints throughout", "socket error", "wrapped socket error"])
def test_with_its_output_in_a_pipe_a_broken_pipe_follows_retry_on(site, ending):
    enqueue_export(site, ending)
    pipeline = ("sh", "-c", '"$@" | cat; exit', "sh")
    close_terminal_during_job(site, "printer:app", within=pipeline)
    site.open("a")
    assert state_after_first_error(site) == "failed"
    eventually(lambda: not alive(site.until("began", "a")))


@pytest.mark.parametrize("flags", ["", "--in-process"])
def test_a_worker_that_outlives_its_terminal_applies_retry_on(site, flags):
    enqueue_export(site, "prints throughout")
    worker = close_terminal_during_job(site, "printer:app", *flags.split(), within=IGNORING)
    assert state_after_first_error(site) == "failed"
    assert site.stop(worker) == 0


@pytest.mark.parametrize("ending", ["file error", "socket error"])
def test_retry_on_applies_to_a_jobs_own_error_after_the_terminal_has_closed(site, ending):
    enqueue_export(site, ending)
    worker = close_terminal_during_job(site, "printer:app")
    site.open("a")
    assert worker.wait(PATIENCE_S) == 129
    assert state_after_first_error(site) == "failed"


def test_retry_on_applies_after_sighup_while_the_output_works(site):
    enqueue_export(site, "device error")
    worker = site.start(app="printer:app")
    site.until("began", "a")
    worker.send_signal(signal.SIGHUP)
    eventually(lambda: "stopping after SIGHUP" in site.log)
    site.open("a")
    assert state_after_first_error(site) == "failed"
