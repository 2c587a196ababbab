"""Restores copies of a folder's database, and kills each run one step later than the previous one.

usage: killing_restores.py FOLDER SNAPSHOT TARGET [no-links] [tight]

Run N works on `TARGET/N/mq.db`. A step is any operation on that folder which Python reports to an
audit hook. The last run is the first that ends by itself.
"""

import itertools
import os
import shutil
import signal
import sys
from pathlib import Path

import mqlite.cli.restore
import mqlite.stores.sqlite.admin.restore

STEPS = {"open", "sqlite3.connect", "os.chmod", "os.chown", "os.link", "os.mkdir", "os.remove"}
STEPS |= {"os.rename", "os.rmdir", "os.fsync"}


def restore_until(last_step, database, snapshot):
    steps = itertools.count(1)

    def hook(event, args):
        is_step = event.startswith("os.") or database.name in str(args[0] if args else "")
        if event in STEPS and is_step and next(steps) == last_step:
            os.kill(os.getpid(), signal.SIGKILL)
        if event == "os.link" and "no-links" in sys.argv:
            raise PermissionError

    if "tight" in sys.argv:
        usage = shutil.disk_usage(database.parent)._replace(free=1024 * 1024)
        shutil.disk_usage = lambda _: usage
    else:  # Python reports no write to an open file, but a sync follows each step of overwriting.
        os.fsync = lambda _: sys.audit("os.fsync")
    sys.addaudithook(hook)
    os._exit(mqlite.cli.main(["restore", "--db", str(database), snapshot]))


if __name__ == "__main__":
    folder, snapshot, target = sys.argv[1:4]
    for step in itertools.count(1):
        copy = shutil.copytree(folder, Path(target, str(step)))
        if not (child := os.fork()):
            restore_until(step, copy / "mq.db", snapshot)
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        if code != -signal.SIGKILL:
            sys.exit(code)
