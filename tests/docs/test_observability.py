"""docs/observability.md against the code: every field, word and family, and no other."""

from __future__ import annotations

import re
from typing import get_args

import mqlite
from mqlite.broker.metrics import render_metrics
from mqlite.clock import ManualClock
from mqlite.observation.schema import Observation
from mqlite.observation.vocabulary import (
    AUTHENTICATION_OUTCOMES,
    ERROR_CODES,
    MAINTENANCE_TASKS,
    MESSAGE_EVENTS,
    REQUEST_BUCKET_BOUNDS_S,
    STORAGE_BUCKET_BOUNDS_S,
    STORAGE_RESULTS,
    FailureCategory,
)
from observation.test_blockqueue_metrics import OF_PROCESS
from observation.test_metrics import DOCUMENTED, OURS
from observation.test_task_metrics import FAMILIES

from . import pages

PAGE = "docs/observability.md"


def named(title: str, column: int = 0) -> list[str]:
    return [
        name for row in pages.rows(pages.section(PAGE, title)) for name in pages.quoted(row[column])
    ]


def test_every_field_is_named() -> None:
    assert sorted(named("Snapshot fields")) == sorted(Observation.__struct_fields__)


def test_every_event_is_named() -> None:
    assert sorted(named("State changes")) == sorted(MESSAGE_EVENTS)


def test_every_outcome_and_code_is_named() -> None:
    assert set(named("Storage")) == {outcome for outcome, _ in STORAGE_RESULTS}
    assert set(named("Storage", 1)) == set(ERROR_CODES)


def test_every_outcome_of_authentication_is_named() -> None:
    assert sorted(named("Requests")) == sorted(AUTHENTICATION_OUTCOMES)


def test_every_category_is_named() -> None:
    assert sorted(named("Errors")) == sorted(get_args(FailureCategory))


def test_the_bounds_of_the_histograms_are_named() -> None:
    page = pages.section(PAGE, "Snapshot fields")
    requests = ", ".join(map(str, REQUEST_BUCKET_BOUNDS_S))
    before = ", ".join(f"{bound:f}".rstrip("0") for bound in STORAGE_BUCKET_BOUNDS_S[:3])
    assert f"seconds, are {requests}; for storage and maintenance {before} before" in " ".join(
        page.split()
    )


def test_every_task_is_named() -> None:
    with mqlite.open(":memory:", clock=ManualClock()) as mq:
        here = {each.task for each in mq.observe().maintenance}
    assert set(named("Maintenance")) == here | {
        *MAINTENANCE_TASKS,
        "checkpoint",
        "reserve",
        "transactions",
    }


def test_every_family_is_named_with_its_labels() -> None:
    found: dict[str, set[str]] = {}
    for families, _, labels in pages.rows(pages.section(PAGE, "Metrics")):
        for family in pages.quoted(families):
            words = pages.quoted(labels.partition(":")[0])
            found[family] = set(words)
    assert (
        found
        == {name: labels for name, (_, labels) in (DOCUMENTED | OURS).items()}
        | FAMILIES
        | OF_PROCESS
        | {"mqlite_queue_events_per_second": {"queue", "event"}}  # only on a database server
    )


def test_every_field_of_the_request_log_is_explained() -> None:
    folder = pages.ROOT / "src/mqlite/broker"
    source = "".join(file.read_text() for file in folder.rglob("*.py"))
    told = {
        name
        for notes in re.findall(r"log_fields \+?= \((.*)\)", source)
        for name in re.findall(r'"(\w+)"', notes)
    }
    assert len(told) > 5
    explained = pages.quoted(pages.prose(pages.section(PAGE, "Request log")))
    assert told - {"internal"} <= set(explained)


def test_every_log_event_is_named() -> None:
    tellers = ("storage", "maintenance", "reporting")
    folder = pages.ROOT / "src/mqlite/observation"
    source = "".join((folder / f"{name}.py").read_text() for name in tellers)
    told = set(re.findall(r'"((?:storage|maintenance)\.[a-z]+)"', source))
    assert set(named("Failure log")) == told


def test_every_family_has_help_text() -> None:
    with mqlite.open(":memory:", clock=ManualClock()) as mq:
        text = render_metrics(mq.observe()).decode()
    assert text.count("# HELP") == text.count("# TYPE")
    assert not re.search(r"# HELP \S+ *\n", text)
