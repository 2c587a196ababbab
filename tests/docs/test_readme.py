"""The README's blocks run as written, in order, in an empty folder."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from external import free_port
from patience import PATIENCE_S

from . import pages


def run(command, folder):
    environment = {name: value for name, value in os.environ.items() if "MQLITE_" not in name}
    environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{environment['PATH']}"
    with open(folder.parent / "output", "w+") as output:
        process = psutil.Popen(
            command, cwd=folder, env=environment, stdin=subprocess.DEVNULL, stdout=output
        )
        try:
            assert process.wait(3 * PATIENCE_S) == 0, command
        finally:
            with suppress(psutil.NoSuchProcess):
                for each in [*process.children(recursive=True), process]:
                    each.kill()
        output.seek(0)
        return output.read()


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="the commands are for a Unix shell")
def test_every_block_runs(tmp_path):
    folder = tmp_path / "empty"
    folder.mkdir()
    text = pages.text("README.md").replace("6754", str(free_port()))
    install, *blocks = re.findall(r"^```(\w*)[^\n]*\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    assert install[1].startswith("pip install")  # test_wheel.py installs
    printed = []
    for language, block in blocks:
        if name := re.match(r"# (\w+\.py)\n", block):
            (folder / name[1]).write_text(block)
        else:
            program = {"python": [sys.executable, "-c"], "bash": ["bash", "-euc"]}[language]
            printed.append(run([*program, block], folder))
    message, result, _, received = printed
    assert message == "hello\n"
    assert result.startswith("5\n")
    assert '{\\"order\\":42}' in received
