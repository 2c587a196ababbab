"""Records a release for the tests in tests/released: its public surface, and databases it wrote.

    .venv/bin/python tools/record_release.py NAME PYTHON

PYTHON is the interpreter of an environment with the release, its extras, SQLAlchemy and pytest.
"""

from __future__ import annotations

import argparse
import gzip
import json
import os
import subprocess
import sys
from contextlib import chdir
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from traceback import FrameSummary, StackSummary
from typing import Any

TESTS = Path(__file__).resolve().parent.parent / "tests"
sys.path.insert(0, str(TESTS))

import mqlite  # noqa: E402
from released import filling, surface  # noqa: E402


def main() -> None:
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("name")
    parser.add_argument("python", type=os.path.abspath)
    options = parser.parse_args()
    folder = TESTS / "released" / options.name
    if folder.exists():
        parser.error(f"{folder} exists; what a release wrote is never replaced")

    from support.cluster import Cluster

    with TemporaryDirectory() as work, chdir(work), Cluster() as server:
        script = TESTS.parent / "tools" / Path(__file__).name
        subprocess.run([options.python, script, "--write", server.url], check=True)
        files = {"sqlite.db.gz": Path("mq.db").read_bytes()}
        if Path("postgres.json").exists():
            dump = [server.programs / "pg_dump", "--inserts", "--no-owner", server.url]
            files["postgres.sql.gz"] = subprocess.check_output(dump)
        files |= {f"{path.name}.gz": path.read_bytes() for path in Path().glob("*.json")}
        recorded = surface.load(Path("surface.txt"))
    folder.mkdir()
    for name, content in files.items():
        (folder / name).write_bytes(gzip.compress(content, mtime=0))
    surface.save(surface.merged(surface.load() if surface.SNAPSHOT.exists() else {}, recorded))


def omit_paths_from_tracebacks() -> None:
    """The databases store tracebacks, which must not contain this machine's paths."""
    format_frame = StackSummary.format_frame_summary

    def with_short_name(stack: StackSummary, frame: FrameSummary, **options: Any) -> str:
        text = format_frame(stack, frame, **options)
        return text.replace(frame.filename, Path(frame.filename).name)

    StackSummary.format_frame_summary = with_short_name


def write(server: str) -> None:
    """Runs under the release's interpreter, in an empty folder."""
    omit_paths_from_tracebacks()
    databases = {"sqlite": "mq.db"}
    if find_spec("mqlite.stores.postgres"):
        databases["postgres"] = f"{server}&schema=mqlite"
    for store, database in databases.items():
        with mqlite.open(database, clock=mqlite.ManualClock(filling.WRITTEN_AT)) as mq:
            notes = filling.fill(mq)
            notes["contents"] = filling.contents(mq)
        Path(f"{store}.json").write_text(json.dumps(notes, indent=1))
    output = Path("surface.txt").resolve()
    with TemporaryDirectory() as work, chdir(work):
        surface.save(surface.describe(), output)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--write"]:
        write(sys.argv[2])
    else:
        main()
