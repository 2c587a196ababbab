"""The configuration file: validation, meaning and precedence of its settings."""

from __future__ import annotations

import json
import os
import re
import sqlite3
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from contextvars import Context
from functools import partial
from math import inf
from pathlib import Path

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict

import mqlite
from broker.support import Api
from docs import pages
from mqlite.broker.limits import Timeouts
from mqlite.broker.serve import serving
from mqlite.cli import environment, serve
from mqlite.cli.config import reader, schema
from mqlite.cli.config.settings import IGNORED_KEYS, LoadedConfiguration, load_configuration
from mqlite.cli.streams import CommandError
from mqlite.durations import to_ms
from mqlite.stores.postgres.location import parse_location
from support import libsql
from support.postgres import server

from .conftest import Run

PAGE = "docs/deployment.md"
Write = Callable[[str], str]


@pytest.fixture
def write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Write:
    """Write a configuration into the directory of the test, which is the current one; answers its
    name."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("MQLITE_DB")

    def write(text: str) -> str:
        (tmp_path / "mqlite.yaml").write_text(text)
        return "mqlite.yaml"

    return write


def example() -> str:
    found = re.search(r"```yaml\n(.*?)```", pages.section(PAGE, "Configuration file"), re.DOTALL)
    assert found is not None
    return found[1]


def settings(write: Write, text: str) -> LoadedConfiguration:
    return load_configuration(write(f"sqlite: {{db_name: q.db}}\n{text}"))


def test_the_example_has_every_key_with_its_default(write: Write) -> None:
    text = example()
    said = reader.read_configuration(write(text.replace("# dead_letter", "dead_letter")))
    every = {
        f"{name}.{key}"
        for name, section in schema.SECTIONS.items()
        for key in section.__struct_fields__
        if name not in ("turso", "pgsql")
    }
    assert {*said.given, "http.tokens"} == every  # whose variable is not set
    said = reader.read_configuration(write(text))
    defaults = schema.Configuration()
    assert said.sqlite.db_name == "queue.db"
    for name in schema.SECTIONS:
        found, default = getattr(said, name), getattr(defaults, name)
        for key in found.__struct_fields__:
            assert getattr(found, key) == getattr(default, key) or key == "db_name"


@pytest.mark.costly
def test_the_example_starts_a_broker(write: Write, monkeypatch: pytest.MonkeyPatch) -> None:
    file = write(example().replace("type: text", "type: json"))
    monkeypatch.setenv("QUEUE_TOKENS", "the-token")
    monkeypatch.setenv("MQLITE_ADDR", "127.0.0.1:0")
    command = [sys.executable, "-m", "mqlite", "serve", "--config", file]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    assert process.stderr is not None
    try:
        ready = next(line for line in process.stderr if line.startswith("ready: "))
        api = Api(ready.removeprefix("ready: ").strip(), "the-token")
        assert api.request("GET", "/v1/topics").status == 200
        process.terminate()
        log, _ = process.communicate(timeout=60)
    finally:
        process.kill()
    assert process.returncode == 0
    assert Path("queue.db").exists()
    lines = [json.loads(line) for line in log.splitlines()]
    [idle] = [line["msg"] for line in lines if "no effect" in line["msg"]]
    without = [key for key in IGNORED_KEYS if not key.startswith("pgsql.")]
    assert idle.partition("no effect: ")[2].split(", ") == sorted(without, key=example_order)
    [request] = [line for line in lines if line["msg"] == "request"]
    assert (request["path"], request["status"], request["level"]) == ("list_topics", 200, "INFO")


def example_order(key: str) -> int:
    return example().index(f"  {key.partition('.')[2]}:")


def test_the_page_says_why_a_key_has_no_effect() -> None:
    table = pages.rows(pages.section(PAGE, "Configuration file"))
    named = [name for row in table for name in pages.quoted(row[0])]
    assert sorted(named) == sorted(IGNORED_KEYS)


@pytest.mark.parametrize(
    ("line", "refused"),
    [
        ("http: {port: 0}", "http.port must be a whole number from 1 to 65535, got '0'"),
        ("http: {port: 65536}", "http.port must be"),
        ("http: {port: true}", "http.port must be"),
        ("http: {shutdown: -1s}", "http.shutdown must be a duration of 0s or more, such as 90s"),
        ("http: {read_header_timeout: 5}", "http.read_header_timeout must be a duration"),
        ("http: {idle_timeout: soon}", "http.idle_timeout must be a duration"),
        ("http: {write_timeout: 64s}", "http.write_timeout must be a duration of 65s or more"),
        (
            "http: {driver: mysql}",
            "http.driver must be sqlite, pgsql, postgres, postgresql or turso",
        ),
        ("http: {tokens: [a, b]}", "http.tokens must be text: comma-separated tokens, or"),
        ("http: {tokens: false}", "http.tokens must be text: comma-separated tokens, or"),
        ("logging: {level: loud}", "logging.level must be debug, info, warn, warning or error"),
        ("logging: {type: xml}", "logging.type must be text or json, got 'xml'"),
        ("logging: {stderr: 2}", "logging.stderr must be true or false, got '2'"),
        ("sqlite: {busy_timeout: -1}", "sqlite.busy_timeout must be a whole number of 0 or more"),
        ("sqlite: {max_open_conns: -1}", "sqlite.max_open_conns must be"),
        ("sqlite: {max_idle_conns: -1}", "sqlite.max_idle_conns must be"),
        ("sqlite: {cache_size: 1.5}", "sqlite.cache_size must be a whole number"),
        ("sqlite: {mmap_size: -1}", "sqlite.mmap_size must be"),
        (
            "sqlite: {checkpoint_interval: 29s}",
            "sqlite.checkpoint_interval must be a duration of 30s",
        ),
        ("sqlite: {durability: lax}", "sqlite.durability must be strict or balanced, got 'lax'"),
        ("sqlite: {db_name: [a, b]}", "sqlite.db_name must be text"),
        ("sqlite: {db_name: !secret a}", "sqlite.db_name must be text"),
        ("pgsql: {port: 65536}", "pgsql.port must be a whole number from 0 to 65535"),
        ("pgsql: {max_open_conns: -1}", "pgsql.max_open_conns must be"),
        ("pgsql: {max_idle_conns: -1}", "pgsql.max_idle_conns must be"),
        (
            "pgsql: {ssl_mode: maybe}",
            "pgsql.ssl_mode must be disable, allow, prefer, require, verify",
        ),
        ("pgsql: {durability: lax}", "pgsql.durability must be"),
        ("writer: {batch_size: -1}", "writer.batch_size must be"),
        ("writer: {flush_interval: 0s}", "writer.flush_interval must be a duration of 1ms or more"),
        ("writer: {max_pending_messages: -1}", "writer.max_pending_messages must be"),
        ("writer: {max_pending_bytes: 1GB}", "writer.max_pending_bytes must be"),
        ("maintenance: {processed_retention: 0s}", "maintenance.processed_retention must be"),
        ("maintenance: {schedule_run_retention: 0s}", "maintenance.schedule_run_retention must be"),
        ("maintenance: {dead_letter_retention: 0s}", "maintenance.dead_letter_retention must be"),
        ("metric: {enable: 2}", "metric.enable must be true, false or anonymous"),
        ("metric: {enabled: true}", "metric has no key 'enabled'; its keys are enable"),
        ("etcd: {path: etcdb}", "the file has no key 'etcd'; its keys are http, logging, sqlite,"),
        ("? [http]\n: 1", "the file has no key of this kind"),
        ("http: {port: 1, port: 2}", "http has the key 'port' twice"),
        ("http: 8080", "http must have keys: host, port"),
        ("- http", "the file must have keys: http"),
    ],
)
def test_an_invalid_setting_is_reported_with_its_line_number(
    write: Write, line: str, refused: str
) -> None:
    line += "\nhttp: {driver: pgsql}" if line.startswith("pgsql") else ""
    with pytest.raises(CommandError, match=f"^mqlite.yaml, line 2: {re.escape(refused)}"):
        reader.read_configuration(write(f"# the first line\n{line}"))


@pytest.mark.parametrize(
    ("text", "refused"),
    [
        ("", "mqlite.yaml is empty"),
        ("# nothing", "mqlite.yaml is empty"),
        ("pgsql:\n  password: *hunter2", "mqlite.yaml, line 2: this is not YAML"),
        ("pgsql:\n  password: \x01hunter2", "mqlite.yaml: this is not YAML"),
        pytest.param("[" * 600, "mqlite.yaml: this is not YAML", id="deep"),
        ('pgsql:\n  password: "\\U20270101hunter2"', "mqlite.yaml, line 2: this is not YAML"),
        (r'sqlite: {db_name: "\UFFFFFFFF"}', "mqlite.yaml, line 1: this is not YAML; put text"),
        (r'sqlite: {db_name: "C:\data"}', "mqlite.yaml, line 1: this is not YAML; put text"),
        (r'sqlite: {db_name: "C:\Users"}', "mqlite.yaml, line 1: this is not YAML; put text"),
        pytest.param(f"%YAML 1.{'1' * 5000}\n---", "mqlite.yaml, line 1: this is", id="version"),
        ("sqlite: !!map hunter2", "mqlite.yaml, line 1: sqlite must have keys"),
        ("!!map [a]", "mqlite.yaml, line 1: the file must have keys"),
        (
            "http: {driver: pgsql}\npgsql: {host: a..b, username: u, name: n}",
            "the database's host name is not valid",
        ),
        (
            "http: {driver: turso}\nturso: {url: 'http://127.0.0.1:1?authToken=hunter2%00'}",
            "the authToken of turso.url must not",
        ),
        (r'sqlite: {db_name: "\0"}', "mqlite.yaml, line 1: sqlite.db_name must be valid Unicode"),
        (r'sqlite: {db_name: "\ud800"}', "mqlite.yaml, line 1: sqlite.db_name must be valid"),
        ("http:", "mqlite.yaml: sqlite.db_name is missing"),
        (
            "http: {driver: Turso}",
            "mqlite.yaml: turso.url is missing",
        ),
    ],
)
def test_a_file_that_cannot_be_used(cli: Run, write: Write, text: str, refused: str) -> None:
    for command in ("serve", "migrate"):
        result = cli(command, "--config", write(text))
        assert (result.code, result.out) == (1, "")
        assert result.err.startswith(f"error: {refused}")
        assert "hunter2" not in result.err
    assert (
        cli("serve", "--config", "other.yaml").err
        == "error: other.yaml: No such file or directory\n"
    )


def test_a_malformed_host_is_a_one_line_error(cli: Run, write: Write) -> None:
    result = cli("serve", "--config", write("sqlite: {db_name: q.db}\nhttp: {host: a..b}"))
    assert result.code == 1
    assert result.err.endswith("error: addr must have a valid host name, got 'a..b'\n")


@pytest.mark.parametrize("host", ["db.", "my_db", "::1", "bücher.test", f"{'a' * 40},{'b' * 40}"])
def test_an_unusual_database_host_is_accepted(write: Write, host: str) -> None:
    text = json.dumps({"http": {"driver": "pgsql"}, "pgsql": {"host": host}})
    assert reader.read_configuration(write(text)).pgsql.host == host


def test_variables_stand_for_text_and_nothing_else(
    write: Write, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("NAME", "a: ${PORT} # b\nhttp: {}")
    monkeypatch.setenv("PORT", "9000")
    said = reader.read_configuration(
        write(
            "pgsql:\n  password: $NAME-$$-${NAME}-${NOT_SET}-pa$$w0rd$\n"
            "http:\n  driver: pgsql\n  port: ${PORT}\n  host: ${NOT_SET}"
        )
    )
    assert said.pgsql.password == "$NAME-$$-a: ${PORT} # b\nhttp: {}--pa$$w0rd$"
    assert (said.http.port, said.http.host) == (9000, "127.0.0.1")


def test_a_secret_is_not_shown(write: Write, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SECRET", "hunter2")
    said = settings(write, "pgsql: {password: '${SECRET}'}\nhttp: {tokens: '${SECRET}'}")
    assert "hunter2" not in repr(said)
    with pytest.raises(CommandError) as refused:
        settings(write, "http: {port: '${SECRET}'}")
    assert "hunter2" not in str(refused.value)


def test_string_settings_are_not_converted_by_yaml(write: Write) -> None:
    text = "http: {driver: pgsql}\npgsql: {password: 0123, username: no, name: 2024-01-01}"
    said = reader.read_configuration(write(text))
    assert (said.pgsql.password, said.pgsql.username, said.pgsql.name) == (
        "0123",
        "no",
        "2024-01-01",
    )


def test_flags_override_the_environment_which_overrides_the_file(
    cli: Run, write: Write, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = write("{http: {host: 0.0.0.0, port: 1, tokens: off}, sqlite: {db_name: q.db}}")
    words = ["serve", "--config", file]
    refusal = "error: refusing to serve on {} with http.tokens=off"
    assert cli(*words).err.startswith(refusal.format("0.0.0.0:1"))
    monkeypatch.setenv("MQLITE_ADDR", "0.0.0.0:2")
    assert cli(*words).err.startswith(refusal.format("0.0.0.0:2"))
    assert cli(*words, "--addr", "0.0.0.0:3").err.startswith(refusal.format("0.0.0.0:3"))


def test_an_error_names_the_key_that_is_to_blame(cli: Run, write: Write) -> None:
    file = write("{http: {tokens: off}, sqlite: {db_name: q.db}, metric: {enable: true}}")
    refused = (
        "error: metric.enable needs authentication, but http.tokens is off; to serve metrics to"
        " every caller, set metric.enable to anonymous\n"
    )
    assert cli("serve", "--config", file) == (1, "", refused)


def test_the_file_applies_where_the_environment_sets_nothing(
    write: Write, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = settings(write, "maintenance: {dead_letter_retention: 36h}")
    before = dict(os.environ)
    with found.applied_to_environment():
        assert (environment.database_from_env(), environment.sync_level_from_env()) == (
            "q.db",
            "FULL",
        )
        assert to_ms(environment.dlq_limits_from_env()["dlq_max_age"] or 0, "") == 36 * 3600 * 1000
    assert os.environ == before
    monkeypatch.setenv("MQLITE_DB", "other.db")
    monkeypatch.setenv("MQLITE_SYNC", " ")
    monkeypatch.setenv("MQLITE_DLQ_MAX_AGE", "1h")
    with found.applied_to_environment():
        assert (environment.database_from_env(), environment.sync_level_from_env()) == (
            "other.db",
            "FULL",
        )
        assert environment.dlq_limits_from_env()["dlq_max_age"] == "1h"


@pytest.mark.parametrize(
    ("host", "address"),
    [("localhost", "localhost:8080"), ("::1", "[::1]:8080"), ("[::1]", "[::1]:8080")],
)
def test_the_host_setting_becomes_the_listen_address(write: Write, host: str, address: str) -> None:
    with settings(write, f"http: {{host: '{host}'}}").applied_to_environment():
        assert os.environ["MQLITE_ADDR"] == address


@pytest.mark.costly
def test_the_file_can_select_a_remote_libsql_database(
    cli: Run, write: Write, tmp_path: Path
) -> None:
    with libsql.sqlite_server(tmp_path / "remote.db") as remote:
        remote.token = "token-of-the-database"
        file = write(f"""
http: {{driver: turso}}
turso: {{url: "{remote.url}?authToken={remote.token}"}}
""")
        done = cli("migrate", "--config", file)
        assert done.out.startswith(f"ok: {remote.url}: applied 0001_queue"), done
        with load_configuration(file).applied_to_environment():
            assert cli("create-queue", "q").code == 0
            assert cli("send", "q", "hello").code == 0
            assert "remote libSQL/Turso" in cli("status").out
            assert "its server" in cli("vacuum").err
            assert "mqlite copy" in cli("backup", str(tmp_path / "snapshot.db")).err
            assert cli("doctor").code == 0
        assert "MQLITE_DB_AUTH_TOKEN" not in os.environ


@pytest.mark.slow
def test_the_file_can_select_a_postgresql_database(cli: Run, write: Write) -> None:
    """Its words may hold whatever a URL has a meaning for."""
    where = conninfo_to_dict(server()) | {"dbname": "configured"}
    with psycopg.connect(server(), autocommit=True) as connection:
        connection.execute("CREATE DATABASE configured")
    file = write(f"""
http: {{driver: Postgres}}
sqlite: {{db_name: q.db}}
pgsql:
  host: {where["host"]}
  username: {where["user"]}
  name: {where["dbname"]}
  password: "a/b@c:%2F?#"
  max_open_conns: 5
  durability: balanced
""")
    with load_configuration(file).applied_to_environment():
        location = parse_location(environment.database_from_env())
        assert environment.sync_level_from_env() == "NORMAL"
    assert location.pool_size == 5
    told = {name: location.parameters[name] for name in ("host", "user", "dbname", "password")}
    assert told == {
        **{name: where[name] for name in told if name in where},
        "password": "a/b@c:%2F?#",
    }
    assert cli("migrate", "--config", file).code == 0
    assert not Path("q.db").exists()


@pytest.mark.parametrize("missing", ["host", "username", "name"])
def test_a_missing_postgresql_setting_is_named(write: Write, missing: str) -> None:
    said = {"host": "h", "username": "u", "name": "n"} | {missing: ""}
    with pytest.raises(CommandError, match=f"pgsql.{missing} is missing"):
        load_configuration(write(json.dumps({"http": {"driver": "pgsql"}, "pgsql": said})))


def test_balanced_durability_is_off_on_a_file_and_dead_letters_are_kept(write: Write) -> None:
    with load_configuration(
        write("sqlite: {db_name: q, durability: balanced}")
    ).applied_to_environment():
        assert environment.sync_level_from_env() == "OFF"
        assert set(environment.dlq_limits_from_env().values()) == {None}


def test_an_empty_tokens_variable_does_not_turn_authentication_off(
    write: Write, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = settings(write, "http: {tokens: off}")
    with found.applied_to_environment():
        assert serve.parse_auth_tokens(os.environ.get("MQLITE_TOKENS")).tokens == "off"
    monkeypatch.setenv("MQLITE_TOKENS", "")
    with found.applied_to_environment():
        assert serve.parse_auth_tokens(os.environ.get("MQLITE_TOKENS")).generated_token


def test_timeouts_of_connections(write: Write) -> None:
    found = settings(
        write, "http: {shutdown: 1s, read_header_timeout: 0s, idle_timeout: 3m, write_timeout: 66s}"
    )
    assert found.serve_options["timeouts"] == Timeouts(header=inf, idle=180, stall=66, grace=1)


def test_subscribers_keep_finished_deliveries_as_long_as_the_file_says(write: Write) -> None:
    found = settings(write, "maintenance: {processed_retention: 36h}")
    topic = {"name": "orders", "subscribers": [{"name": "mail"}]}
    with mqlite.open(":memory:") as mq, serving(mq, tokens="off", **found.serve_options) as url:
        assert Api(url, None).post_to("/v1/topics", topic).status == 201
        [queue] = mq.list_queues()
        assert queue.config.retain_completed_ms == 36 * 3600 * 1000


def test_finished_runs_of_schedules_are_kept_as_long_as_the_file_says(write: Write) -> None:
    found = settings(write, "maintenance: {schedule_run_retention: 36h}")
    clock = mqlite.ManualClock()
    with mqlite.open(":memory:", clock=clock, **found.open_options) as mq:
        mq.create_queue("reports")
        mq.create_schedule("nightly", queue="reports", cron="0 0 1 1 *", body="x")
        mq.run_schedule("nightly")
        for message in mq.receive("reports"):
            message.complete()
        for hours, left in ((0, 1), (35, 1), (2, 0)):
            clock.advance(hours * 3_600_000)
            mq.maintain()
            assert len(mq.schedule_runs("nightly")) == left


@pytest.mark.parametrize("bound", ["max_pending_messages: 2", "max_pending_bytes: 1300"])
def test_the_file_limits_the_publish_buffer(write: Write, bound: str) -> None:
    found = settings(write, f"writer: {{{bound}}}")
    with mqlite.open(":memory:", **found.open_options) as mq:
        mq.subscribe("orders", "mail")
        mq.publish("orders", "first")
        elsewhere = Context()  # here only the transaction's own methods may be used
        publish = partial(elsewhere.run, mq.publish, "orders", b"x" * 100, wait=False)
        with mq.transaction():  # nothing else is written meanwhile
            publish()
            publish()
            with pytest.raises(mqlite.Unavailable, match="are already waiting to be written"):
                publish()


def test_bounds_of_zero_are_the_defaults(write: Write) -> None:
    found = settings(write, "writer: {max_pending_messages: 0, max_pending_bytes: 0}")
    assert not {"max_pending_messages", "max_pending_bytes"} & found.open_options.keys()


def test_migrate_reports_the_applied_migrations(cli: Run, write: Write) -> None:
    file = write("sqlite: {db_name: q.db}")
    made = cli("migrate", "--config", file)
    assert (made.code, made.err) == (0, "")
    assert made.out.startswith("ok: q.db: applied 0001_queue, 0002_keys, ")
    assert cli("migrate", "--config", file) == (0, "ok: q.db: nothing to do\n", "")
    said = json.loads(cli("migrate", "--config", file, "--output", "json").out)
    assert said == {"action": "migrate", "database": "q.db", "applied": []}


def test_migrate_refuses_only_a_database_that_is_not_shared(cli: Run, database: Path) -> None:
    with mqlite.open(database):
        assert cli("migrate").code == 0
    with mqlite.open(database, share=False):
        refused = cli("migrate")
    assert (refused.code, refused.out) == (1, "")
    assert refused.err.startswith(f"error: {database}")
    assert refused.err.count("\n") == 1


def test_the_database_of_a_blockqueue_is_refused(cli: Run, write: Write) -> None:
    with closing(sqlite3.connect("q.db")) as connection:
        for table in ("topics", "topic_subscribers", "messages", "message_deliveries"):
            connection.execute(f"CREATE TABLE {table} (id TEXT)")
        connection.execute("CREATE TABLE schema_migrations (version TEXT)")
    for command in ("migrate", "serve"):
        refused = cli(command, "--config", write("sqlite: {db_name: q.db}"))
        assert refused.code == 1
        assert "belongs to BlockQueue" in refused.err


def test_the_token_of_the_file_is_not_sent_to_the_database_of_the_environment(
    cli: Run, write: Write, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with libsql.sqlite_server(tmp_path / "other.db") as other:
        other.token = "token-of-the-database"
        monkeypatch.setenv("MQLITE_DB", other.url)
        file = write(f"""
http: {{driver: turso}}
turso: {{url: "libsql://shop.example.org?authToken={other.token}"}}
""")
        assert "refuses the token" in cli("migrate", "--config", file).err
