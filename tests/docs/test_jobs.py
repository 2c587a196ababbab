"""The table and the diagram in docs/jobs.md name exactly the states that a job can have."""

from __future__ import annotations

import re

from mqlite.types.jobs import JOB_STATES

from . import pages


def test_the_table_lists_every_state() -> None:
    table = pages.rows(pages.section("docs/jobs.md", "State and result"))
    assert [pages.quoted(row[0])[0] for row in table] == list(JOB_STATES)


def test_the_diagram_has_a_box_for_every_state() -> None:
    boxes = re.findall(r'font-weight="600">(\w+)<', pages.text("docs/pictures/job-states.svg"))
    assert sorted(boxes) == sorted(JOB_STATES)
