"""Settings and files as people type and save them."""

import json
import os
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path

import pytest

import mqlite
from broker.support import Api
from mqlite import InvalidArgument
from mqlite.cli.config import reader
from mqlite.cli.streams import CommandError
from mqlite.stores import urls
from mqlite.testing import open_memory
from support.postgres import fresh_schema

PLACEHOLDERS = ["$TOKEN", "${TOKEN}", "${TOKEN:?}", "'$token'", "mqk_${KEY}", "%TOKEN%", "{{key}}"]


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(name, str(tmp_path))


@pytest.fixture
def mq():
    with open_memory() as mq:
        mq.create_queue("q")
        yield mq


@pytest.mark.parametrize(
    "name",
    [
        *("x.db\r\n", " x.db ", '"file:x.db"', "'x.db'\n", "\ufeffx.db", 'file:"x.db"'),
        *("~/x.db", "file:~/x.db", "sqlite:///x.db", "sqlite+aiosqlite:///{}/x.db?timeout=5"),
    ],
)
def test_every_spelling_selects_the_same_file(ok, monkeypatch, tmp_path, name):
    monkeypatch.setenv("MQLITE_DB", "x.db")
    ok("create-queue", "orders")
    monkeypatch.setenv("MQLITE_DB", name.format(tmp_path))
    assert "orders" in ok("list")
    assert all(each.startswith("x.db") for each in os.listdir())


@pytest.mark.parametrize(
    "name", [" ", '""', '"x.db', "$DB", "${DB}.db", "sqlite://x.db", "sqlite:///", "mysql://h/d"]
)
def test_a_doubtful_name_creates_no_file(name):
    with pytest.raises(InvalidArgument):
        mqlite.open(name)
    assert not os.listdir()


@pytest.mark.skipif(os.name == "nt", reason="Windows drops the space")
def test_a_file_that_has_the_odd_name_stays_in_use():
    Path("x.db ").touch()
    with mqlite.open("x.db ") as mq:
        mq.create_queue("q")
    assert not Path("x.db").exists()
    mqlite.open("x.db").close()
    with pytest.raises(InvalidArgument, match=r"both .* exist"):
        mqlite.open("x.db ")


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("postgresql+psycopg://u:p%24X@h/d\n", "postgresql://u:p%24X@h/d"),
        ('"Postgres://u:pa$$word@h/d"', "postgres://u:pa$$word@h/d"),
        ("postgresql+asyncpg://h/d?ssl=require", "postgresql://h/d?sslmode=require"),
        (" libsql://h ", "libsql://h"),
    ],
)
def test_the_url_of_a_server(typed, meant):
    assert urls.is_server_url(typed)
    assert urls.normalize_server_url(typed) == meant


@pytest.mark.parametrize("password", ["$PASSWORD", "${PASSWORD:?}"])
def test_an_unexpanded_password_is_not_sent(password):
    with pytest.raises(InvalidArgument, match="not expanded"):
        urls.normalize_server_url(f"postgresql://u:{password}@h/d")


@pytest.mark.parametrize("token", PLACEHOLDERS)
def test_an_unexpanded_variable_is_no_token(cli, mq, monkeypatch, token):
    with (
        pytest.raises(InvalidArgument, match="not expanded"),
        mq.serving(tokens=["real", token]),
    ):
        pass
    with (
        mq.serving(tokens=["real"]) as url,
        pytest.raises(mqlite.Unauthenticated, match="expand"),
    ):
        mqlite.connect(url, token=token)
    monkeypatch.setenv("MQLITE_TOKENS", "real")
    for name in ("MQLITE_MONITOR_TOKENS", "MQLITE_TOKENS"):
        monkeypatch.setenv(name, token)
        assert f"{name}: the token is a variable" in cli("serve", "--addr", "127.0.0.1:0").err


def test_quotes_and_line_ends_are_no_part_of_a_token_or_an_endpoint(ok, mq, monkeypatch):
    with mq.serving(tokens=['"pa$$word"\n']) as url:
        monkeypatch.setenv("MQLITE_ENDPOINT", f'"{url}"\r')
        monkeypatch.setenv("MQLITE_TOKEN", "pa$$word\r\n")
        ok("send", "q", "x")
    assert mq.stats("q").total == 1


def configured(text, encoding="utf-8"):
    Path("c.yaml").write_text(text, encoding=encoding)
    return reader.read_configuration("~/c.yaml")


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        *((each, "real") for each in ("$SET", "${SET:?}", "${SET:-other}", "${SET?why}")),
        *(("${EMPTY:-other}", "other"), ("${EMPTY-other}", ""), ("${UNSET:-}", "")),
        *((each, None) for each in ("$UNSET", "${EMPTY:?}", "${SET:+x}", "${UNSET:-$SET}")),
    ],
)
def test_variables_in_credentials_are_expanded_or_refused(monkeypatch, written, meant):
    monkeypatch.setenv("SET", "real")
    monkeypatch.setenv("EMPTY", "")
    text = f"http:\n  driver: pgsql\n  tokens: {written}\npgsql:\n  password: {written}"
    if meant is None:
        with pytest.raises(CommandError, match=r"line 3: http\.tokens .* variable"):
            configured(text)
    else:
        said = configured(text)
        assert (said.http.tokens, said.pgsql.password) == (meant, meant)


def test_the_section_of_another_driver_is_not_validated():
    said = configured("sqlite: {checkpoint_interval: 1s}\nhttp: {driver: turso}")
    assert "sqlite.checkpoint_interval" in said.given


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-32", "cp1252", "utf-16-le"])
def test_a_file_is_read_or_its_encoding_is_named(cli, mq, monkeypatch, encoding):
    Path("batch").write_text('{"subject": "Köln"}\r\n', encoding=encoding)
    request = '{"queue": "q", "messages": [{"subject": "Köln"}]}'.encode(encoding)
    with mq.serving(tokens=["t"]) as url:
        sent = cli("send", "q", "--batch=~/batch", "--endpoint", url, "--token", "t")
        response = Api(url, "t").request("POST", "/mqlite.v1.QueueService/Send", request)
    if encoding == "cp1252":
        advice = "may be Windows-1252 or Latin-1); save it as UTF-8"
        assert advice in sent.err
        assert advice.encode() in response.raw
        with pytest.raises(CommandError, match="may be Windows-1252"):
            configured("sqlite: {db_name: Köln}", encoding)
    else:
        assert [each.subject for each in mq.peek("q")] == ["Köln"] * 2
        assert configured("sqlite: {db_name: Köln}", encoding).sqlite.db_name == "Köln"


def test_a_batch_may_be_joined_from_files_that_have_byte_order_marks(ok, database):
    Path("batch").write_bytes('{"subject": "Köln"}\r\n'.encode("utf-8-sig") * 2)
    ok("create-queue", "q")
    ok("send", "q", "--batch=batch")
    with mqlite.open(database) as mq:
        assert [each.subject for each in mq.peek("q")] == ["Köln"] * 2


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
def test_the_damaged_line_of_a_file_is_named(cli, encoding):
    Path("batch").write_bytes("{}\n{}\n".encode(encoding) + b"\xff")
    name = encoding.removesuffix("-sig").upper()
    assert f"line 3 is not {name}" in cli("send", "q", "--batch=batch").err


@pytest.mark.parametrize("content_type", ["", "application/json"])
@pytest.mark.parametrize("body", [b"\0\1\2\3", b"1\0", b"\xff\xfe\1", b"\xef\xbb\xbf\xff"])
def test_a_binary_body_is_sent_unchanged(ok, database, body, content_type):
    Path("body").write_bytes(body)
    ok("create-queue", "q")
    ok("send", "q", "--file=body", f"--content-type={content_type}")
    with mqlite.open(database) as mq:
        assert [each.body for each in mq.peek("q")] == [body]


@pytest.mark.parametrize(
    "text",
    ["90 min", "1h 30m", " 1.5 Hours\n", "1 hour and 30 minutes", "1H30M", "1:30:00", "PT1H30M"],
)
def test_spellings_of_a_duration(mq, text):
    mq.send("q", delay=text)
    assert mq.peek("q")[0].visible_at_ms == mq.clock.now() + 90 * 60_000


@pytest.mark.parametrize("text", ["5M", "1 month", "P1M", "1:30", "1,5h", "1 500ms", "1h 30", "PT"])
def test_an_ambiguous_duration_is_refused(mq, text):
    with pytest.raises(InvalidArgument, match="not a duration"):
        mq.send("q", delay=text)


@pytest.mark.parametrize(
    "text",
    [
        *(
            "2099-03-01T08:00z",
            "2099-03-01 09:00:00+01:00",
            "2099-03-01 08:00 UTC",
            "20990301T0800Z",
        ),
        *("2099-03-01 09:00:00 +0100 CET", "Sun, 01 Mar 2099 09:00:00 +0100"),
        "Sun Mar  1 08:00:00 UTC 2099",
    ],
)
def test_spellings_of_a_time(ok, mq, text):
    ok("create-queue", "q")
    printed = json.loads(ok("schedule", "q", "x", "--at", text, "--output", "json"))
    assert printed["at"] == "2099-03-01T08:00:00Z"
    mq.enqueue("q", at=text)
    assert mq.peek("q")[0].visible_at_ms == datetime(2099, 3, 1, 8, tzinfo=UTC).timestamp() * 1000


@pytest.mark.parametrize(
    ("value", "why"),
    [
        (1_900_000_000.5, "Unix time"),
        (1_900_000_000_000, "Unix time"),
        ("2099-03-01 08:00", "needs a time zone"),
    ],
)
def test_a_time_that_would_be_misread_is_refused(mq, value, why):
    for use in (mq.send, mq.enqueue, mq.publish):
        with pytest.raises(InvalidArgument, match=why):
            use("q", at=value)
    with pytest.raises(InvalidArgument, match=why):
        mq.create_key(mqlite.generate_key_id(), name="k", permissions=["send"], expires_at=value)


@pytest.mark.parametrize(
    ("typed", "zone", "plain", "plain_zone"),
    [
        ("@daily", "UTC", "0 0 * * *", "UTC"),
        ("0 0 * * 5-7", "UTC", "0 0 * * 0,5,6", "UTC"),
        ("0 0 * * FRI-MON", "UTC", "0 0 * * 0,1,5,6", "UTC"),
        ("0 0 1 November-Feb *", "UTC", "0 0 1 1,2,11,12 *", "UTC"),
        ("0 3 * * *", "utc", "0 3 * * *", "UTC"),
        ("0 3 * * *", "america/new york", "0 3 * * *", "America/New_York"),
    ],
)
def test_crontab_forms_are_accepted_except_by_v1(mq, typed, zone, plain, plain_zone):
    expected = mq.next_runs(plain, timezone=plain_zone, limit=10)
    assert mq.next_runs(typed, timezone=zone, limit=10) == expected
    mq.subscribe("t", "s")
    with mq.serving(tokens=["t"]) as url:
        for cron, timezone, status in ((typed, zone, 400), (plain, plain_zone, 201)):
            body = json.dumps({"name": "n", "cron": cron, "timezone": timezone}).encode()
            assert Api(url, "t").request("POST", "/v1/topics/t/schedules", body).status == status


@pytest.mark.parametrize(("disabled", "status"), [(True, 201), (False, 400)])
def test_v1_validates_jitter_unless_it_is_disabled(mq, disabled, status):
    option = {"retry_policy": {"jitter": 5, "disable_jitter": disabled}}
    body = json.dumps({"name": "t", "subscribers": [{"name": "s", "option": option}]}).encode()
    with mq.serving(tokens=["t"]) as url:
        assert Api(url, "t").request("POST", "/v1/topics", body).status == status


@pytest.mark.slow
def test_postgres_opens_by_a_sqlalchemy_url(ok, monkeypatch):
    url = fresh_schema()
    monkeypatch.setenv("MQLITE_DB", '"postgresql+psycopg://{}"\n'.format(url.partition("://")[2]))
    ok("create-queue", "orders")
    with mqlite.open(url) as mq:
        assert [queue.name for queue in mq.list_queues()] == ["orders"]


@pytest.mark.parametrize("declared", [[], ["--content-type", "application/json"]])
def test_a_filter_reads_a_file_with_a_byte_order_mark(cli, mq, declared):
    mq.subscribe("t", "paid", expr='body_json.state == "paid"')
    Path("body").write_text('{"state": "paid"}', encoding="utf-8-sig")
    with mq.serving(tokens=["t"]) as url:
        cli("send", "t", "--file", "body", *declared, "--endpoint", url, "--token", "t")
    assert mq.stats("paid").total == 1


@pytest.mark.costly
def test_a_byte_order_mark_in_an_env_file_selects_no_other_database(tmp_path):
    environment = {name: value for name, value in os.environ.items() if name != "MQLITE_DB"}
    command = [sys.executable, "-m", "mqlite", "create-queue", "q"]
    subprocess.run(
        command, env=environment | {"\ufeffMQLITE_DB": "meant.db"}, cwd=tmp_path, check=True
    )
    assert [file.name for file in tmp_path.glob("*.db")] == ["meant.db"]
