"""The `mqlite` lines of the manual's restore recipes, with a folder in place of each platform."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

import mqlite
from docs import pages

pytestmark = pytest.mark.slow

RECIPES = [block for block in pages.shell("docs/operations.md") if "mqlite restore " in str(block)]
PLATFORMS = ["plain", "systemd", "docker", "kubernetes", "fly"]
LOCAL_FORMS = {
    r"(systemctl|docker (stop|start)|kubectl -n mqlite (scale|wait|apply|delete)) .*": ":",
    r"(DIR=.*)": r"\1-$$",  # Unlike an operator, the test can run it twice within a second.
    r"docker run .* mqlite (restore .*)": r"mqlite \1",
    r"kubectl -n mqlite cp (\S+) mqlite-restore:(\S+)": r"cp \1 \2",
    r"kubectl -n mqlite exec mqlite-restore -- (.*)": r"\1",
    r"fly ssh sftp put --mode 0600 (.*)": r"cp \1",
    r'fly ssh console (?:--user mqlite )?--command "(.*)"': r"\1",
}
"""What the platform does for each line. Stopping and starting have nothing to do here."""
LOCAL_PATHS = {
    "/opt/mqlite/bin/": "",
    "/var/lib/mqlite/backups/mq-20261130T031500Z.db": "mq-1.db",
    "/snapshot/": "",
    "/var/lib/mqlite/": "volume/",
    "/path/to/": "volume/",
    "/data/": "volume/",
    "--mode=0700": "-m 0700",
}


def local_form(line):
    for pattern, replacement in LOCAL_FORMS.items():
        line = re.sub(f"^{pattern}$", replacement, line)
    for theirs, ours in LOCAL_PATHS.items():
        line = line.replace(theirs, ours)
    assert not re.match("docker|kubectl|fly", line), "this test does not know the line"
    return line


def run(script, folder, warnings=""):
    environment = {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "MQLITE_ENDPOINT": "http://127.0.0.1:1",  # An operator's shell often has one.
    }
    done = subprocess.run(
        ["/bin/sh", "-e", "-c", script], cwd=folder, env=environment, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    assert re.fullmatch(warnings, done.stderr), done.stderr
    return done.stdout


def texts(database):
    with mqlite.open(database) as mq:
        return [message.text for message in mq.peek("q")]


@pytest.mark.parametrize("recipe", RECIPES, ids=PLATFORMS)
def test_a_recipe_twice_in_a_row_keeps_every_state(recipe, tmp_path):
    script = "\n".join(map(local_form, recipe))
    database = tmp_path / "volume/mq.db"
    database.parent.mkdir()
    with mqlite.open(database) as mq:
        mq.create_queue("q")
        mq.send("q", "in the snapshot")
    run("mqlite backup --db volume/mq.db mq-1.db", tmp_path)
    # Fly's recipe restores into a new directory.
    warnings = "warning: there was no database at .*\n" if "fly " in str(recipe) else ""

    for text in ("before the first restore", "before the second"):
        with mqlite.open(database) as mq:
            mq.send("q", text)
        output = run(script, tmp_path, warnings)
        database = Path(re.match(r"ok: restored (\S+) from", output)[1])
        assert texts(database) == ["in the snapshot"]

    others = [path for path in tmp_path.rglob("mq.db") if path != database.resolve()]
    assert sorted(texts(path)[-1] for path in others) == [
        "before the first restore",
        "before the second",
    ]
    assert not list(database.parent.glob("mq-1.db*"))
