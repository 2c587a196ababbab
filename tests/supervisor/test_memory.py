"""The supervisor collects garbage rarely, so its jobs must not leave reference cycles behind."""

import signal
import sys

from support.patience import eventually, lines

# Runs the worker's command, and lists the types of mqlite's objects that only a collection frees.
SUPERVISOR = """
import gc, signal, sys
from pathlib import Path
from mqlite.cli import main

def list_garbage(*_):
    gc.set_debug(gc.DEBUG_SAVEALL)
    gc.collect()
    kinds = {type(each) for each in gc.garbage}
    ours = [kind.__name__ for kind in kinds if kind.__module__.startswith("mqlite.")]
    Path("garbage").write_text(" ".join(ours) + "\\n")

gc.disable()
signal.signal(signal.SIGVTALRM, list_garbage)
sys.argv = ["mqlite", *sys.argv[sys.argv.index("worker") :]]
main()
"""


def test_jobs_leave_no_reference_cycles(site):
    site.mq.create_queue("q", max_delivery_count=1)
    worker = site.start(within=[sys.executable, "-c", SUPERVISOR])
    for action in ("return", "raise", "cooperate", "exit", "return"):
        name = site.enqueue(action, f"{action}-{len(site.journal())}").id
        if action == "cooperate":
            site.until("began", name)
            site.mq.cancel_job(name)
            site.until("ended", name)
        site.finished(name)
    worker.send_signal(signal.SIGVTALRM)
    eventually(lambda: lines(site.folder / "garbage"))
    assert lines(site.folder / "garbage") == [""]
