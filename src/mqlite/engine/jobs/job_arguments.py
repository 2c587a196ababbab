"""Reads and searches the arguments of jobs, for listings.

A job's arguments are the body of its message. When the job ends, the first bytes of the body are
copied to the job's row. A job and its message share one sequence number, `seq`.

`load_arguments` yields SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`.
"""

from __future__ import annotations

import codecs
import json
import re
from collections.abc import Sequence
from functools import lru_cache
from typing import Final

from mqlite.engine.state.jobs import job_ending
from mqlite.engine.statements import Sql
from mqlite.engine.steps import OperationSteps, Statement
from mqlite.types.jobs import MAX_ARGUMENT_BYTES, Job

MAX_BYTES_PER_LISTING: Final = 32 * 1024 * 1024
"""The most bytes that one listing or search reads. Whole bodies count, because SQLite loads a whole
body even to return its beginning."""

_BODY_START_SQL: Final = job_ending.JOB_ARGUMENTS_SQL.format("j")
"""SQL for the first `MAX_ARGUMENT_BYTES` of the message body of the job `j`, and one more byte,
which shows that the body is longer."""
STORED_ARGUMENTS_SQL: Final = f"""
    CASE WHEN j.keep_arguments = 1 THEN coalesce(j.arguments, {_BODY_START_SQL}) END
"""
"""SQL for the beginning of the arguments of the job `j`; NULL if the job does not keep them."""
READ_SIZE_SQL: Final = """
    CASE WHEN j.keep_arguments = 1 THEN coalesce(length(j.arguments), m.body_size, 0) ELSE 0 END
"""
"""SQL for the number of bytes that `STORED_ARGUMENTS_SQL` reads. The query must join the job's
message as `m`."""
SELECT_ARGUMENTS: Final = Sql.no_lock(
    f"SELECT j.seq, {STORED_ARGUMENTS_SQL} FROM mqlite_jobs AS j WHERE j.seq IN (SELECT value FROM json_each(?))"
)


def set_arguments(job: Job, stored: bytes | None) -> None:
    """Sets the job's `arguments` from a value of `STORED_ARGUMENTS_SQL`, and `arguments_cut` if
    they were truncated."""
    if stored:
        job.arguments_cut = len(stored) > MAX_ARGUMENT_BYTES
        # The cut may fall inside a character. The decoder drops such an incomplete character if
        # it is told that the input is not final.
        is_final = not job.arguments_cut
        job.arguments, _ = codecs.utf_8_decode(
            stored[:MAX_ARGUMENT_BYTES], "backslashreplace", is_final
        )


def load_arguments(jobs: Sequence[Job]) -> OperationSteps[None]:
    """Loads the `arguments` of these jobs."""
    if job_by_seq := {job.seq_number: job for job in jobs}:
        rows = yield Statement(SELECT_ARGUMENTS, (json.dumps([*job_by_seq]),))
        for seq, stored in rows:
            set_arguments(job_by_seq[seq], stored)


def arguments_contain(job: Job, text: str) -> bool:
    """Whether the job's arguments contain the text, plain or JSON-escaped, ignoring case."""
    versions = [job.arguments.casefold()]
    if not text.isascii():
        # A letter has different escapes in upper and lower case, so also search with them decoded.
        versions.append(_UNICODE_ESCAPES.sub(_decode_escapes, job.arguments).casefold())
    return any(spelling in version for version in versions for spelling in _spellings(text))


_UNICODE_ESCAPES: Final = re.compile(r"(?:\\u[0-9a-fA-F]{4})+")


def _decode_escapes(match: re.Match[str]) -> str:
    return str(json.loads(f'"{match[0]}"'))


@lru_cache(maxsize=8)
def _spellings(text: str) -> set[str]:
    """Returns the search text in case-folded form: as it is, and as JSON encoders write it."""
    quoted = [json.dumps(text, ensure_ascii=True), json.dumps(text, ensure_ascii=False)]
    return {text.casefold(), *(each[1:-1].casefold() for each in quoted)}
