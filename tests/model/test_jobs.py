"""Jobs do what a naive model of their documentation does.

`MQLITE_JOB_SEEDS="7 8"` replaces the seeds, `MQLITE_JOB_STEPS` the length. What was done is printed.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from support import libsql, postgres

from .cleanup_jobs import CleanupJobModel
from .event_jobs import EventJobModel
from .jobs import JobModel
from .scheduled_jobs import ScheduledJobModel
from .shared_jobs import QuotaJobModel
from .waiting_jobs import WaitingJobModel
from .weighted_jobs import WeightedJobModel

SEEDS = [int(seed) for seed in os.environ.get("MQLITE_JOB_SEEDS", "1 2").split()]
STEPS = int(os.environ.get("MQLITE_JOB_STEPS", "600"))


def run(database: str, seed: int, steps: int, kind: type[JobModel] = JobModel) -> None:
    model = kind(database, seed)
    try:
        for _ in range(steps):
            model.step()
        if isinstance(model, WeightedJobModel):
            model.check_that_a_large_job_starts()
    finally:
        model.mq.close()


@pytest.mark.parametrize("seed", SEEDS)
def test_jobs_behave_as_the_model(tmp_path: Path, seed: int) -> None:
    run(str(tmp_path / "mq.db"), seed, STEPS // 2)


@pytest.mark.parametrize("seed", SEEDS)
def test_waiting_jobs_behave_as_the_model(tmp_path: Path, seed: int) -> None:
    run(str(tmp_path / "mq.db"), seed, STEPS // 2, WaitingJobModel)


def test_waiting_jobs_on_postgresql_behave_as_the_model() -> None:
    run(postgres.fresh_schema(), SEEDS[0], STEPS // 6, WaitingJobModel)


def test_jobs_on_postgresql_behave_as_the_model() -> None:
    run(postgres.fresh_schema(), SEEDS[0], STEPS // 6)


def test_jobs_on_libsql_behave_as_the_model(tmp_path: Path) -> None:
    with libsql.turso_server(tmp_path / "mq.db") as server:
        run(server.url, SEEDS[0], STEPS // 15)


@pytest.mark.parametrize("seed", SEEDS)
def test_controlled_jobs_behave_as_the_model(tmp_path: Path, seed: int) -> None:
    run(str(tmp_path / "mq.db"), seed, STEPS // 2, ScheduledJobModel)


@pytest.mark.parametrize("seed", SEEDS)
def test_bulk_actions_and_cleanups_behave_as_the_model(tmp_path: Path, seed: int) -> None:
    run(str(tmp_path / "mq.db"), seed, STEPS, CleanupJobModel)


@pytest.mark.parametrize("quota", range(len(QuotaJobModel.quotas)))
def test_shares_that_arrive_at_any_time_start_in_turns(tmp_path: Path, quota: int) -> None:
    run(
        str(tmp_path / "mq.db"),
        SEEDS[0] * len(QuotaJobModel.quotas) + quota,
        STEPS // 2,
        QuotaJobModel,
    )


@pytest.mark.parametrize("seed", [3 * seed + offset for seed in SEEDS for offset in range(3)])
def test_costs_and_caps_behave_as_the_model(tmp_path: Path, seed: int) -> None:
    run(str(tmp_path / "mq.db"), seed, STEPS // 2, WeightedJobModel)


def test_costs_and_caps_on_servers_behave_as_the_model(tmp_path: Path) -> None:
    run(postgres.fresh_schema(), SEEDS[0], STEPS // 4, WeightedJobModel)
    with libsql.turso_server(tmp_path / "mq.db") as server:
        run(server.url, SEEDS[0], STEPS // 10, WeightedJobModel)


def test_controlled_jobs_on_servers_behave_as_the_model(tmp_path: Path) -> None:
    run(postgres.fresh_schema(), SEEDS[0], STEPS // 4, CleanupJobModel)
    with libsql.turso_server(tmp_path / "mq.db") as server:
        run(server.url, SEEDS[0], STEPS // 10, CleanupJobModel)


@pytest.mark.parametrize("seed", SEEDS)
def test_events_behave_as_the_model(tmp_path: Path, seed: int) -> None:
    run(str(tmp_path / "mq.db"), seed, STEPS, EventJobModel)


def test_events_on_postgresql_behave_as_the_model() -> None:
    run(postgres.fresh_schema(), SEEDS[0], STEPS // 4, EventJobModel)
