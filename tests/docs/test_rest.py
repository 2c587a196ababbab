"""docs/rest.md and its reference against the broker."""

from __future__ import annotations

import os
import re
import subprocess
import sys

import pytest

import mqlite
from mqlite.broker.serve import serving
from support.patience import PATIENCE_S

from . import pages

sys.path.append(str(pages.ROOT / "tools"))

import rest_reference


def test_the_reference_is_up_to_date() -> None:
    assert pages.text("docs/rest-reference.md") == rest_reference.page(), (
        "write it anew: python tools/rest_reference.py"
    )


@pytest.mark.skipif(sys.platform == "win32", reason="the commands are for a Unix shell")
def test_the_commands_print_what_the_page_shows() -> None:
    lines = [line for block in pages.shell("docs/rest.md") for line in block]
    expected = [line.removeprefix("# ") for line in lines if line.startswith("# ")]
    with mqlite.open(":memory:") as mq, serving(mq, tokens=["mqk_docs"]) as url:
        program = "\n".join(["set -eu", *lines]).replace("http://127.0.0.1:6754", url)
        run = subprocess.run(
            ["sh", "-c", program],
            env={**os.environ, "MQLITE_TOKEN": "mqk_docs"},
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
        )
    assert run.returncode == 0, run.stdout + run.stderr
    answers = run.stdout.splitlines()
    assert len(answers) == len(expected)
    for answer, pattern in zip(answers, expected, strict=True):
        assert re.fullmatch(re.escape(pattern).replace(r"\.\.\.", ".*"), answer)
