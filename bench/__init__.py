"""Benchmarks. They and their subprocesses measure this checkout, whichever mqlite is installed."""

import os
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]

# A folder that is already on PYTHONPATH comes first, so that another revision can be measured.
_given = [
    os.path.abspath(each) for each in os.environ.get("PYTHONPATH", "").split(os.pathsep) if each
]
_folders = [*dict.fromkeys([*_given, str(ROOT / "src"), str(ROOT / "tests"), str(ROOT)])]
sys.path[:0] = _folders
os.environ["PYTHONPATH"] = os.pathsep.join(_folders)
