"""Applies *declarations*: what a program's code stores about itself at its start.

One rule covers every kind. A start's declaration is

- the applied one: nothing is written, so an operator's change stays;
- new, or later: what has changed in the code applies;
- *earlier*, because the database saw it before the applied one: it may be a rollback, or an old
  worker that has restarted during a deploy. So it *waits* while a live worker has the applied one,
  and the heartbeats of its own workers try it again. A task's declaration that only adds a part,
  such as a schedule, does not wait.

`applying.py` has that rule, and lists the kinds. A `Kind` only says how to read and change what it
declares.
"""

from typing import TYPE_CHECKING

from mqlite.runtime.lazy_imports import defer_submodules

if not TYPE_CHECKING:
    __getattr__ = defer_submodules(__name__, "applying", "kind", "queue_kinds")
