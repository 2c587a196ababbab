"""On a full disk consumers can drain the queue, and finished jobs can be deleted."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from support.smalldisk import on_small_disk


@pytest.mark.parametrize(
    "scenario",
    [
        "consumers_go_on",
        "sends_come_back_by_what_was_drained",
        "all_but_sends_goes_on",
        "results_and_descriptions_leave_half_of_the_reserve",
        "retained_messages_are_shown_and_can_be_freed",
        "a_crash_can_be_mended",
        "large_messages_can_be_drained",
        "a_limit_of_file_sizes_is_a_full_disk",
    ],
)
def test_each_full_disk_scenario_passes(tmp_path: Path, scenario: str) -> None:
    disk = tmp_path / "disk"
    program = [sys.executable, str(Path(__file__).with_name("filling.py")), str(disk), scenario]
    ended = subprocess.run(
        [*on_small_disk(disk, 64), *program], capture_output=True, text=True, check=False
    )
    assert ended.returncode == 0, ended.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("limit", "ending", "size", "way_out"),
    [
        ("file size", "result", 200, "api"),
        ("disk", "result", 500, "api after a crash"),
        ("disk", "result", 20_000, "command"),
        ("disk", "rejection", 16_000, "api after a crash"),
        ("disk", "retry", 2_000, "api"),
        ("disk", "result", 1_000, "retention"),
        ("disk", "rejection", 100, "purge and retention"),
    ],
)
def test_finished_jobs_can_be_deleted_on_a_full_disk(
    tmp_path: Path, limit: str, ending: str, size: int, way_out: str
) -> None:
    disk = tmp_path / "disk"
    program = [sys.executable, str(Path(__file__).with_name("filling_with_jobs.py")), str(disk)]
    prefix = on_small_disk(disk, 3 if limit == "disk" else 64)
    ended = subprocess.run(
        [*prefix, *program, limit, ending, str(size), way_out],
        capture_output=True,
        text=True,
        check=False,
    )
    assert ended.returncode == 0, ended.stderr


DRAINING = """
import contextlib, sys
import mqlite

with mqlite.open(sys.argv[1] + "/jobs.db", clock=mqlite.ManualClock()) as mq:
    mq.create_queue("q")
    mq.enqueue_batch(mqlite.chain(mqlite.job("q", id="first"), mqlite.job("q", "x" * 99_000, id="step")))
    with contextlib.suppress(mqlite.Unavailable):
        while True:
            mq.enqueue_batch(mqlite.job("q", "x" * 3000) for _ in range(10))
            mq.vacuum()
    mq.receive("q")[0].reject()
    while messages := mq.receive("q", max_messages=5):
        mq.complete_batch("q", messages)
    assert not any(job.arguments for job in mq.list_jobs(state="completed"))
    mq.maintain()
    assert mq.retry_job("first").restored == ["step"]
    mq.receive("q")[0].complete()
    assert len(mq.receive("q")[0].body) == 99_000
"""


def test_a_full_disk_drops_arguments_but_no_canceled_step(tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    command = [*on_small_disk(disk, 3), sys.executable, "-c", DRAINING, str(disk)]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr


DEPLOYING = """
import contextlib, sys
import mqlite, pydantic

def release(secret_type, alias_count):
    app = mqlite.App(sys.argv[1] + "/jobs.db")
    def sign_in(password: secret_type): ...
    app.task(name="sign_in", aliases=[f"{n:0100}" for n in range(alias_count)])(sign_in)
    return contextlib.closing(app)

with release(str, 0) as app:
    app.prepare()
    with contextlib.suppress(mqlite.Unavailable):
        while True:
            app.mq.send("default", "x" * 3000)
    with contextlib.suppress(mqlite.Unavailable):  # These writes use up the reserve.
        for number in range(100_000):
            app.mq.create_queue(f"{number:0200}")
with release(str, 40) as app:  # So many aliases do not fit into the allocated pages.
    app.prepare()
with release(pydantic.SecretStr, 40) as app:
    try:
        app.prepare()
    except mqlite.Unavailable as error:
        print(error.reason)
"""


@pytest.mark.slow
def test_a_full_disk_stops_only_a_release_that_adds_a_secret(tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    command = [*on_small_disk(disk, 3), sys.executable, "-c", DEPLOYING, str(disk)]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stdout) == (0, "disk_full\n"), ended.stderr
    assert "cannot store what the code declares" in ended.stderr
