"""mypy and pyright check the arguments and results of tasks."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

SAMPLE = Path(__file__).with_name("declared.py")
CHECKERS = {"mypy": [], "basedpyright": ["--level", "error", "--pythonpath", sys.executable]}


@pytest.mark.slow
@pytest.mark.parametrize("checker", CHECKERS)
def test_a_wrong_call_is_an_error_and_a_right_one_is_typed(checker):
    command = [sys.executable, "-m", checker, *CHECKERS[checker], SAMPLE]
    said = subprocess.run(command, cwd=SAMPLE.parents[2], capture_output=True, text=True).stdout
    found = {int(line) for line in re.findall(r"declared\.py:(\d+):.* error", said)}
    lines = enumerate(SAMPLE.read_text().splitlines(), 1)
    assert found == {number for number, line in lines if line.endswith("# error")}, said
