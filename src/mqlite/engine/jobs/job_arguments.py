"""Reads the arguments of jobs: from the message while there is one, and then from the job's row."""

from __future__ import annotations

import codecs
import json
from collections.abc import Sequence
from functools import lru_cache
from typing import Final

from mqlite.engine.state import job_state
from mqlite.engine.statements import Sql
from mqlite.engine.steps import Statement, Steps
from mqlite.types.jobs import MAX_ARGUMENT_BYTES, Job

READ_BYTES: Final = 32 * 1024 * 1024
"""How much one list or search reads. SQLite loads a whole body to return its start."""

STORED: Final = """
    CASE WHEN j.keep_arguments = 1 THEN coalesce(j.arguments, {}) END
""".format(job_state.ARGUMENTS.format("j"))
"""Of the job `j`."""
COST: Final = """
    CASE WHEN j.keep_arguments = 1 THEN coalesce(length(j.arguments), m.body_size, 0) ELSE 0 END
"""
"""How many bytes `STORED` reads, given the job's message `m`."""
SELECT_ARGUMENTS: Final = Sql.no_lock(
    f"SELECT j.seq, {STORED} FROM mqlite_jobs AS j WHERE j.seq IN (SELECT value FROM json_each(?))"
)


def fill(job: Job, stored: bytes | None) -> None:
    """Give the job the arguments that `STORED` has returned."""
    if stored:
        job.arguments_cut = len(stored) > MAX_ARGUMENT_BYTES
        job.arguments, _ = codecs.utf_8_decode(
            stored[:MAX_ARGUMENT_BYTES], "backslashreplace", not job.arguments_cut
        )


def read(jobs: Sequence[Job]) -> Steps[None]:
    """Give these jobs their arguments."""
    if by_seq := {job.seq_number: job for job in jobs}:
        for seq, stored in (yield Statement(SELECT_ARGUMENTS, (json.dumps([*by_seq]),))):
            fill(by_seq[seq], stored)


def contain(job: Job, text: str) -> bool:
    """Whether the arguments contain the text, in any case, also where JSON has escaped it."""
    arguments = job.arguments.casefold()
    return any(form in arguments for form in _spellings(text))


@lru_cache(maxsize=8)
def _spellings(text: str) -> set[str]:
    escaped = [
        json.dumps(text, ensure_ascii=False),
        *map(json.dumps, (text, text.lower(), text.title())),
    ]
    return {text.casefold(), *(form[1:-1].casefold() for form in escaped)}
