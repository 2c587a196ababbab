"""Reruns do what a naive model of their documentation does; see `test_jobs.py`."""

import pytest

from support import libsql, postgres

from .rerun_jobs import RerunJobModel
from .test_jobs import SEEDS, STEPS, run


@pytest.mark.parametrize("seed", SEEDS)
def test_reruns_behave_as_the_model(tmp_path, seed):
    run(str(tmp_path / "mq.db"), seed, STEPS, RerunJobModel)


def test_reruns_on_servers_behave_as_the_model(tmp_path):
    run(postgres.fresh_schema(), SEEDS[0], STEPS // 3, RerunJobModel)
    with libsql.sqlite_server(tmp_path / "mq.db") as server:
        run(server.url, SEEDS[0], STEPS // 10, RerunJobModel)
