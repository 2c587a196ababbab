"""Queue logic as generators that yield SQL and do no I/O.

The modules at this level are shared. Each subpackage imports only those before it: `state`,
`messages`, `jobs`, `schedules`, `admin`, `activity`, `maintenance`. `doctor` checks the invariants
of all of them.
"""

from typing import TYPE_CHECKING

from mqlite.runtime.lazy_imports import defer_submodules

if not TYPE_CHECKING:
    __getattr__ = defer_submodules(__name__, "doctor", "filters")
