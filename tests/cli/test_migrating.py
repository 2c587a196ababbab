"""What users of BlockQueue and of the Go program type first."""

from __future__ import annotations

import re
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

import mqlite
from docs import pages
from mqlite.cli.config.settings import load_configuration
from mqlite.cli.serve import Auth, choose_metrics_setting
from mqlite.cli.streams import CommandError
from mqlite.stores import factory
from stores.sqlite.test_upstream_import import Upstream
from support import postgres

from .conftest import Run


def test_blockqueues_command_gets_a_hint(cli: Run) -> None:
    assert "mqlite serve --config" in cli("http", "-config", "config.yaml").err


def test_a_configuration_allows_metrics_without_authentication(tmp_path: Path) -> None:
    file = tmp_path / "config.yaml"
    file.write_text("http: {driver: sqlite}\nsqlite: {db_name: a.db}\nmetric: {enable: anonymous}")
    with load_configuration(str(file)).applied_to_environment():
        assert choose_metrics_setting(None, Auth("off")) == "anonymous"
        assert choose_metrics_setting(False, Auth("off")) is False
        with pytest.raises(CommandError, match="monitor token"):
            choose_metrics_setting(None, Auth(["secret"]))


def test_the_documented_runbook_query_returns_the_schema_version(database: Path) -> None:
    page = (pages.ROOT / "docs/compatibility.md").read_text()
    [select] = re.findall(r'"\$MQ_SNAPSHOT" "(.*)"', page)
    mqlite.open(database).close()
    with closing(sqlite3.connect(database)) as db:
        assert db.execute(select).fetchall() == [("py2",)]


def test_copy_names_the_outbox_tables_of_a_go_file(tmp_path: Path) -> None:
    with closing(Upstream(tmp_path / "old.db")._connection) as db:
        db.execute("CREATE TABLE orders (n)")
    copied = factory.copy_database(
        str(tmp_path / "old.db"), str(tmp_path / "new.db"), lambda _: None
    )
    assert copied.left_behind == ["orders"]


@pytest.mark.slow
def test_copy_names_the_other_tables_of_a_server(tmp_path: Path) -> None:
    url = postgres.fresh_schema()
    mqlite.open(url).close()
    postgres.rows(url, f"CREATE TABLE {url.rpartition('=')[2]}.orders (n int)")
    copied = factory.copy_database(url, str(tmp_path / "new.db"), lambda _: None)
    assert [name for name in copied.left_behind if "." not in name] == ["orders"]


def test_negative_settings_of_create_queue(database: Path, cli: Run) -> None:
    flags = (
        "--lock=-1s --ttl=-1s --dedup=-1s --max-delivery=-3 --dlq-max-count=-5 --dlq-max-age=-1h"
    )
    assert cli("create-queue", "q", *flags.split()).err == ""
    with mqlite.open(database) as mq:
        assert mq.list_queues()[0].config == mqlite.QueueConfig(
            dlq_max_count=-1, dlq_max_age_ms=-1, max_counts="failures"
        )
