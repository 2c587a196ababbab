"""`mqlite serve`: its settings, and the process."""

from __future__ import annotations

import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

import mqlite
from broker.support import Api
from mqlite import Client
from mqlite.cli import main, serve
from mqlite.cli.environment import dlq_limits_from_env
from mqlite.cli.streams import CommandError
from support.patience import PATIENCE_S, eventually, start

from .conftest import Run


@pytest.mark.parametrize(
    ("flag", "setting", "address"),
    [
        (None, None, ":6754"),
        (None, " 127.0.0.1:1 ", "127.0.0.1:1"),
        (" :2 ", "127.0.0.1:1", ":2"),
        (":2", " ", ":2"),
    ],
)
def test_the_listen_address(flag: str | None, setting: str | None, address: str) -> None:
    assert serve.choose_listen_address(flag, setting) == address


@pytest.mark.parametrize(
    ("flag", "setting", "named"), [(" ", ":1", "--addr"), (None, "", "MQLITE_ADDR")]
)
def test_a_blank_address_is_refused(flag: str | None, setting: str | None, named: str) -> None:
    with pytest.raises(CommandError, match=f"{named} is blank"):
        serve.choose_listen_address(flag, setting)


@pytest.mark.parametrize("setting", [None, "", "  "])
def test_a_token_is_made_where_none_is_set(setting: str | None) -> None:
    one, other = serve.parse_auth_tokens(setting), serve.parse_auth_tokens(setting)
    assert re.fullmatch(r"mqk_[0-9a-f]{64}", one.generated_token)
    assert one.tokens == [one.generated_token]
    assert one.generated_token != other.generated_token
    assert one.generated_token not in repr(one)


def test_tokens_that_are_set_but_empty_are_warned_about(
    capsys: pytest.CaptureFixture[str],
) -> None:
    serve.parse_auth_tokens("")
    assert capsys.readouterr().err.startswith("warning: MQLITE_TOKENS is set, but empty")
    serve.parse_auth_tokens(None)
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize("name", ["MQLITE_TOKENS", "MQLITE_MONITOR_TOKENS"])
def test_the_error_for_an_invalid_token_names_its_variable(
    cli: Run, database: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setenv("MQLITE_TOKENS", "fine")
    monkeypatch.setenv(name, "secret one")
    refused = f"error: {name}: a token is printable ASCII without spaces\n"
    assert cli("serve", "--addr", "127.0.0.1:0") == (1, "", refused)
    assert not database.exists()


def test_the_tokens_setting_is_parsed_and_validated() -> None:
    assert serve.parse_auth_tokens(" a, ,b ") == (["a", "b"], "")
    assert serve.parse_auth_tokens(" OFF ") == ("off", "")
    with pytest.raises(CommandError, match="MQLITE_TOKENS holds no token"):
        serve.parse_auth_tokens(" , ")
    with pytest.raises(CommandError, match="MQLITE_TOKENS is either 'off' or a list"):
        serve.parse_auth_tokens("mqk_a,Off")


@pytest.mark.parametrize(
    ("address", "loopback"),
    [
        ("127.0.0.1:6754", True),
        ("127.9.9.9:6754", True),
        ("localhost:6754", True),
        ("[::1]:6754", True),
        (":6754", False),
        ("0.0.0.0:6754", False),
        ("[::]:6754", False),
        ("example.com:6754", False),
    ],
)
def test_which_addresses_only_this_machine_reaches(address: str, loopback: bool) -> None:
    assert serve.is_loopback(address) is loopback


def test_without_auth_a_remote_bind_is_refused_before_the_database_is_opened(
    cli: Run, database: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MQLITE_TOKENS", "off")
    result = cli("serve", "--addr", "0.0.0.0:6788")
    assert result.code == 1
    assert result.err.startswith("error: refusing to serve on 0.0.0.0:6788 with MQLITE_TOKENS=off")
    assert "Use --addr 127.0.0.1:6788" in result.err
    assert not database.exists()


@pytest.mark.parametrize(
    ("words", "environment", "named"),
    [
        (
            [],
            {"MQLITE_METRICS": "Maybe"},
            "MQLITE_METRICS must be on, true, 1, off, false or 0, got 'Maybe'",
        ),
        (["--metrics"], {"MQLITE_TOKENS": "off"}, "--metrics needs authentication"),
        ([], {"MQLITE_METRICS": "On", "MQLITE_TOKENS": "off"}, "MQLITE_METRICS needs"),
        ([], {"MQLITE_UI": "dark"}, "MQLITE_UI must be on, true, 1, off, false or 0, got 'dark'"),
        ([], {"MQLITE_DIAGNOSTIC_LOG": "/no/x"}, "MQLITE_DIAGNOSTIC_LOG: '/no/x' cannot be the"),
        (["--allowed-hosts", "a,http://b"], {}, "allowed_hosts takes host names without scheme"),
        (["--diagnostic-log", "/"], {}, "--diagnostic-log: '/' cannot be the diagnostic log: / is"),
        (
            ["--diagnostic-log", "/"],
            {"MQLITE_DB": "postgresql://db"},
            "--diagnostic-log: '/' cannot",
        ),
    ],
)
def test_an_unusable_setting_is_an_error_and_creates_no_database(
    cli: Run,
    database: Path,
    monkeypatch: pytest.MonkeyPatch,
    words: list[str],
    environment: dict[str, str],
    named: str,
) -> None:
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    result = cli("serve", "--addr", "127.0.0.1:0", *words)
    assert result.code == 1
    assert result.err.startswith(f"error: {named}")
    assert not database.exists()


@pytest.mark.parametrize("part", ["", "-wal", "-shm", "-journal", ".lock"])
def test_a_diagnostic_log_in_the_place_of_the_database_is_refused(
    cli: Run, database: Path, part: str
) -> None:
    path = f"{database}{part}"
    result = cli("serve", "--addr", "127.0.0.1:0", "--diagnostic-log", path)
    assert result.code == 1
    assert result.err == (
        f"error: --diagnostic-log: {path!r} cannot be the diagnostic log: {path} is a file of the"
        f" database {database}; give a new or empty file, or an earlier diagnostic log\n"
    )
    assert list(database.parent.iterdir()) == []


def test_the_metrics_flag_overrides_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    auth = serve.Auth(["token"])
    for value in ("", " ", "off", "OFF", "false", "0"):
        monkeypatch.setenv("MQLITE_METRICS", value)
        assert not serve.choose_metrics_setting(None, auth)
        assert serve.choose_metrics_setting(True, auth)
    for value in ("on", "True", "1"):
        monkeypatch.setenv("MQLITE_METRICS", value)
        assert serve.choose_metrics_setting(None, auth)
        assert not serve.choose_metrics_setting(False, auth)


def bounds() -> tuple[object, ...]:
    """Age, count and bytes."""
    return tuple(dlq_limits_from_env().values())


def test_retention_of_dead_letters(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert bounds() == (None, None, None)
    monkeypatch.setenv("MQLITE_DLQ_RETENTION", "always")
    assert bounds() == (None, None, None)
    assert "must be on or off, got 'always'" in capsys.readouterr().err
    monkeypatch.setenv("MQLITE_DLQ_RETENTION", "on")
    assert bounds() == ("14d", 1_000_000, None)
    monkeypatch.setenv("MQLITE_DLQ_MAX_AGE", "36h")
    monkeypatch.setenv("MQLITE_DLQ_MAX_COUNT", "0")
    monkeypatch.setenv("MQLITE_DLQ_MAX_BYTES", "4096")
    assert bounds() == ("36h", None, 4096)
    monkeypatch.setenv("MQLITE_DLQ_MAX_AGE", "-1h")
    assert bounds()[0] is None
    assert capsys.readouterr().err == ""
    monkeypatch.setenv("MQLITE_DLQ_MAX_AGE", "soon")
    monkeypatch.setenv("MQLITE_DLQ_MAX_COUNT", "many")
    assert bounds() == ("14d", 1_000_000, 4096)
    warned = capsys.readouterr().err.splitlines()
    assert [line.split()[1] for line in warned] == ["MQLITE_DLQ_MAX_AGE", "MQLITE_DLQ_MAX_COUNT"]
    assert "it must be a whole number, got 'many'" in warned[1]
    monkeypatch.setenv("MQLITE_DLQ_RETENTION", "OFF")
    assert bounds() == ()


@contextmanager
def broker(*args: str) -> Iterator[tuple[subprocess.Popen[str], list[str]]]:
    """A broker process, and what it printed until it was ready."""
    command = [sys.executable, "-m", "mqlite", "serve", "--addr", "127.0.0.1:0", *args]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    assert process.stderr is not None
    printed: list[str] = []
    try:
        for line in process.stderr:
            printed.append(line)
            if line.startswith("ready: "):
                break
        yield process, printed
    finally:
        process.kill()
        process.communicate()


def url_of(printed: list[str]) -> str:
    return printed[-1].removeprefix("ready: ").strip()


@pytest.mark.parametrize(
    "signal_number",
    [each for each in signal.Signals if each.name in ("SIGTERM", "SIGINT", "SIGHUP")],
)
@pytest.mark.costly
def test_the_broker_says_what_to_type_next_and_stops_on_a_signal(
    signal_number: signal.Signals,
) -> None:
    with broker() as (process, printed):
        url = url_of(printed)
        assert process.stderr is not None
        text = "".join(process.stderr.readline() for _ in range(7))
        token = text.partition("MQLITE_TOKEN=")[2].split()[0]
        assert f"export MQLITE_ENDPOINT={url} MQLITE_TOKEN={token}\n" in text

        typed = text.partition("In another terminal:")[2]
        outcome = subprocess.run(["bash"], input=typed, capture_output=True, text=True, timeout=60)
        assert outcome.stderr == ""
        created, sent, received = outcome.stdout.splitlines()
        assert created == "ok: action=create-queue queue=jobs"
        assert sent == "ok: queue=jobs seq=1"
        assert received == 'seq=1 deliveries=1 body="hello"'

        process.send_signal(signal_number)
        out, err = process.communicate(timeout=60)
        assert process.returncode == 0
        assert out == ""
        assert "".join([*printed, text, err]).count(token) == 1
        assert "Traceback" not in err


@pytest.mark.parametrize("setting", ["", "off"])
@pytest.mark.costly
def test_the_console_url_is_printed_only_if_the_console_is_enabled(
    monkeypatch: pytest.MonkeyPatch, setting: str
) -> None:
    monkeypatch.setenv("MQLITE_UI", setting)
    with broker() as (_, printed):
        url = url_of(printed)
        assert (f"console: {url}/ui/\n" in printed) == (setting != "off")
        assert Api(url, None).request("GET", "/ui/").status == (404 if setting == "off" else 200)


@pytest.mark.parametrize("stop", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.costly
def test_start_and_stop_are_logged(stop: signal.Signals) -> None:
    with broker() as (process, printed):
        address = url_of(printed).removeprefix("http://")
        process.send_signal(stop)
        _, err = process.communicate(timeout=60)
    lines = "".join([*printed, err]).splitlines()
    told = [line for line in lines if re.match(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d{3} ", line)]
    assert [line[24:] for line in told] == [
        f"INFO    broker started on {address}",
        f"INFO    broker stopping: {stop.name}",
        "INFO    broker stopped",
        "INFO    database closed",
    ]
    assert lines[0] == told[0]
    assert lines[-3:] == told[1:]


@pytest.mark.slow
def test_a_filter_that_would_take_minutes_does_not_keep_the_broker_from_stopping(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("MQLITE_TOKENS", "off")
    with broker() as (process, printed), Client(url_of(printed)) as client:
        client.subscribe("t", "s", expr=f"body_text matches 'a{'.' * 3000}z'")
        client.subscribe("t", "all")
        used = psutil.Process(process.pid).cpu_times
        before = used().user
        sending = start(client.send, "t", b"a" * 1_000_000)
        eventually(lambda: used().user > before + 0.5)
        process.terminate()
        process.communicate(timeout=PATIENCE_S)
        assert process.returncode == 0
        assert sending.result() > 0


@pytest.mark.costly
def test_a_configured_token_is_not_printed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MQLITE_TOKENS", "configured-token")
    with broker() as (process, printed):
        with Client(url_of(printed), token="configured-token") as client:
            assert client.status().auth is True
        process.terminate()
        _, err = process.communicate(timeout=60)
        assert "configured-token" not in "".join(printed) + err
        assert "In another terminal" not in err


@pytest.mark.costly
def test_a_broker_without_auth(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MQLITE_TOKENS", "off")
    monkeypatch.setenv("MQLITE_ALLOWED_HOSTS", "a.example, queue.example,")
    with broker() as (_, printed):
        assert "auth: off, CORS: off\n" in printed
        with Client(url_of(printed)) as client:
            assert client.status().auth is False
        api = Api(url_of(printed), None)
        for host, status in (("queue.example", 200), ("evil.example", 403)):
            assert api.request("GET", "/", headers={"Host": host}).status == status


def test_a_flag_for_hosts_is_before_the_environment() -> None:
    assert serve.parse_allowed_hosts("A.example,", "b.example") == ["a.example"]
    assert serve.parse_allowed_hosts("", "b.example") == []
    assert serve.parse_allowed_hosts(None, " b.example , *") == ["b.example", "*"]
    assert serve.parse_allowed_hosts(None, None) == []


def test_an_address_that_is_in_use(cli: Run) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        result = cli("serve", "--addr", address)
    assert result.code == 1
    assert result.err == (
        f"error: {address} is in use; is another broker running? Choose another with --addr\n"
    )


def test_an_invalid_address_is_a_one_line_error(cli: Run) -> None:
    result = cli("serve", "--addr", "nonsense")
    assert result.code == 1
    assert result.err.startswith("error: ")
    assert result.err.count("\n") == 1


@pytest.mark.parametrize(
    ("variable", "value", "is_kept"),
    [("", "", True), ("MQLITE_DLQ_MAX_AGE", "19d", False), ("MQLITE_DLQ_RETENTION", "on", False)],
)
@pytest.mark.parametrize("words", ["", "--read-only", "--config {}"])
def test_a_broker_deletes_dead_letters_only_on_request(
    variable, value, is_kept, words, tmp_path, monkeypatch
):
    def maintain_and_stop(mq, *_):
        mq.maintain()
        remaining.append(mq.stats("q").dead_lettered)

    path, remaining = str(tmp_path / "jobs.db"), []
    then = mqlite.ManualClock(time.time_ns() // 1_000_000 - 20 * 86_400_000)
    with mqlite.open(path, clock=then) as mq:
        mq.create_queue("q")
        mq.enqueue("q")
        mq.receive("q")[0].reject()
    if variable:
        monkeypatch.setenv(variable, value)
    monkeypatch.setattr(serve, "_run_broker", maintain_and_stop)
    (config := tmp_path / "config.yaml").write_text("sqlite: {db_name: unused.db}")
    assert main(["serve", "--db", path, *(word.format(config) for word in words.split())]) == 0
    assert remaining == [is_kept]
