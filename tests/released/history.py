"""The files of earlier releases, from the git history."""

import io
import shutil
import subprocess
import zipfile
from functools import cache
from pathlib import Path

from support import external, scratch

ROOT = Path(__file__).parents[2]
COMMITS = {
    "0.3.0": "4b009b6c",
    "0.4.0": "048507bf",
    "0.5.0": "b68517c2",
    "0.6.0": "338cd04d",
    "0.7.0": "10ff6388",
    "0.8.0": "895c9e1d",
    "0.9.0": "39e11976",
    "0.10.0": "eaa56e1f",
    "0.11.0": "f61e55e6",
    "0.12.0": "4d9b6631",
    "0.13.0": "56a0ff3f",
    "0.14.0": "024e7144",
}
PREVIOUS = "0.14.0"
PREVIOUS_FORMAT = "0.14.0"
"""The last release whose databases need a migration."""


def export(release, folder):
    """Writes the release's files into the folder, and returns it."""
    command = ["git", "-C", ROOT, "archive", "--format=zip", "-0", COMMITS[release]]
    archive = shutil.which("git") and subprocess.run(command, stdout=subprocess.PIPE).stdout
    if not archive:
        external.missing(f"the commit of {release}", "git fetch --unshallow")
    with zipfile.ZipFile(io.BytesIO(archive)) as files:
        files.extractall(folder)
    return folder


@cache
def source_of(release):
    """The folder from which the release can be imported."""
    return export(release, scratch.folder() / release) / "src"
