"""The systemd units: what systemd says of them, and their commands run in a folder of our own."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from pathlib import Path

import pytest

import mqlite
from ops.test_deployment import OPS
from support.external import optional_program

UNITS = OPS / "systemd"
SYSUSERS = UNITS / "sysusers.d/mqlite.conf"
MQLITE = str(Path(sys.executable).with_name("mqlite"))
DAY_S = 24 * 60 * 60


def settings(unit: str, name: str) -> list[str]:
    return re.findall(rf"^{name}=(.*)$", (UNITS / unit).read_text(), re.MULTILINE)


def here(line: str, folder: Path) -> str:
    """A command of the machine's as anybody can run it: our program, our folder, our user."""
    for theirs, ours in (
        ("/opt/mqlite/bin/mqlite", MQLITE),
        ("/var/lib/mqlite", f"{folder}/mqlite"),
    ):
        line = line.replace(theirs, ours)
    return line


def run(line: str, folder: Path) -> None:
    environment = {"PATH": os.environ["PATH"], "MQLITE_DB": f"file:{folder}/mqlite/mq.db"}
    done = subprocess.run(
        ["/bin/sh", "-e", "-c", here(line, folder)], env=environment, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr


def run_backup_unit(folder: Path) -> None:
    for step in ("ExecStartPre", "ExecStart", "ExecStartPost"):
        [line] = settings("mqlite-backup.service", step)
        run(line.replace("$$", "$").replace("%%", "%"), folder)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """As after some days: a database with a message, and the directory of the snapshots."""
    (tmp_path / "mqlite/backups").mkdir(parents=True)
    with mqlite.open(tmp_path / "mqlite/mq.db") as mq:
        mq.create_queue("q")
        mq.send("q", "kept")
    return tmp_path


def complaints_about(units: list[Path]) -> list[str]:
    """What systemd says of these units. It also loads the machine's own, and may warn of those."""
    command = [optional_program("systemd-analyze"), "verify", *units]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    return [line for line in done.stderr.splitlines() if any(unit.name in line for unit in units)]


@pytest.mark.costly
def test_systemd_accepts_the_units(tmp_path: Path) -> None:
    units = []
    for unit in sorted(UNITS.glob("*.*er*")):
        units.append(tmp_path / unit.name)
        # It looks for the program, which is installed elsewhere here.
        units[-1].write_text(unit.read_text().replace("/opt/mqlite/bin/mqlite", MQLITE))
    assert complaints_about(units) == []


@pytest.mark.costly
def test_only_a_warning_about_our_own_unit_counts(tmp_path: Path) -> None:
    service = "[Service]\nExecStart=/bin/sh\nMisspelled=1\n"
    (tmp_path / "other.service").write_text(service)
    (tmp_path / "ours.service").write_text(f"[Unit]\nWants=other.service\n{service}")
    [complaint] = complaints_about([tmp_path / "ours.service"])
    assert "ours.service:5" in complaint


@pytest.mark.costly
def test_the_user_of_the_units_is_one_that_is_made(tmp_path: Path) -> None:
    units = ("mqlite.service", "mqlite-backup.service")
    [user] = {user for unit in units for user in settings(unit, "User")}
    assert re.search(rf"^u {user} - ", SYSUSERS.read_text(), re.MULTILINE)
    assert [settings(unit, "DynamicUser") for unit in units] == [[], []]
    sysusers = optional_program("systemd-sysusers")
    done = subprocess.run(
        [sysusers, "--dry-run", f"--root={tmp_path}", str(SYSUSERS)], capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    assert f"Creating user '{user}'" in done.stderr


def test_both_services_use_the_same_user_permissions_and_database() -> None:
    for name in ("User", "UMask", "StateDirectoryMode"):
        assert settings("mqlite.service", name) == settings("mqlite-backup.service", name) != []
    database = "MQLITE_DB=file:/var/lib/mqlite/mq.db"
    for unit in ("mqlite.service", "mqlite-backup.service"):
        assert database in settings(unit, "Environment")


@pytest.mark.costly
def test_the_backup_unit_takes_a_snapshot(folder: Path) -> None:
    run_backup_unit(folder)
    name, checksum = sorted(file.name for file in (folder / "mqlite/backups").iterdir())
    assert re.fullmatch(r"mq-\d{8}T\d{6}Z\.db", name)
    assert checksum == f"{name}.sha256"


@pytest.mark.costly
def test_the_backup_unit_clears_up_what_is_old_and_what_was_left_unfinished(folder: Path) -> None:
    backups, now = folder / "mqlite/backups", time.time()
    ages = {
        "mq-1.db": 15.5,
        "mq-1.db.sha256": 15.5,
        ".mq-2.db.x.partial": 0.6,
        ".mq-2.db.x.partial-journal": 0.6,
        "mq-3.db": 13,
        ".mq-4.db.y.partial": 0,
        "notes": 99,
    }
    for name, days in ages.items():
        (backups / name).touch()
        os.utime(backups / name, times=(now - days * DAY_S,) * 2)
    run_backup_unit(folder)
    left = {file.name for file in backups.iterdir()} & ages.keys()
    assert left == {"mq-3.db", ".mq-4.db.y.partial", "notes"}
