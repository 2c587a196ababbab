"""`mqlite serve` reads tokens from files, and `mqlite healthcheck` probes it."""

import socket

import pytest

import mqlite
from mqlite.broker import serve as broker


@pytest.fixture
def served(monkeypatch):
    """The options with which `serve` would start its broker."""
    options = {}
    monkeypatch.setattr(broker, "serve", lambda mq, address, **given: options.update(given))
    return options


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_tokens_are_separated_by_commas_or_lines(ok, served, tmp_path, monkeypatch, encoding):
    one, two, three, four = (
        "sixteen-letters0",
        "mqk_A-b.c~d+e/f0123",
        "YSBsb25nIHRva2VuIQ==",
        "monitor0" * 8,
    )
    (tmp_path / "tokens").write_bytes(f'{one}, {two}\r\n\r\n"{three}"\r\n'.encode(encoding))
    (tmp_path / "monitor").write_text(f"{four}\n")
    (tmp_path / "config.yaml").write_text("http:\n  tokens: off\nsqlite:\n  db_name: unused.db\n")
    monkeypatch.setenv("MQLITE_TOKENS_FILE", str(tmp_path / "tokens"))
    monkeypatch.setenv("MQLITE_MONITOR_TOKENS_FILE", str(tmp_path / "monitor"))
    ok("serve", "--config", str(tmp_path / "config.yaml"))
    assert (served["tokens"], served["monitor_tokens"]) == ([one, two, three], [four])


@pytest.mark.parametrize("variable", ["MQLITE_TOKENS_FILE", "MQLITE_MONITOR_TOKENS_FILE"])
@pytest.mark.parametrize(
    "stray",
    [
        "null",
        "[",
        "OFF",
        "secret-01234567",
        "secret-0123456789,billing",
        "#secret-0123456789",
        "secret-0123456789 # old",
        "MQLITE_TOKENS=secret-0123456789",
        "MQLITE_MONITOR_TOKENS=",
    ],
)
def test_a_stray_word_stops_the_start(cli, served, tmp_path, monkeypatch, variable, stray):
    (tmp_path / "tokens").write_text(f"secret-9876543210\n\n{stray}\n")
    monkeypatch.setenv(variable, str(tmp_path / "tokens"))
    code, _, err = cli("serve")
    assert (code, served) == (1, {})
    assert (variable in err, "line 3 " in err, "secret" in err) == (True, True, False)


@pytest.mark.parametrize("variable", ["MQLITE_TOKENS", "MQLITE_MONITOR_TOKENS"])
@pytest.mark.parametrize("content", [None, b"", b" ,\n", b"off", b"secret-0123456789\xff", "both"])
def test_a_doubtful_file_stops_the_start(cli, served, tmp_path, monkeypatch, variable, content):
    path = tmp_path / "secret"
    if content == "both":
        monkeypatch.setenv(variable, "secret2")
        content = b"secret-0123456789"
    if content is not None:
        path.write_bytes(content)
    monkeypatch.setenv(f"{variable}_FILE", str(path))
    code, _, err = cli("serve")
    assert (code, served) == (1, {})
    assert f"{variable}_FILE" in err
    assert "secret" not in err


def test_the_settings_for_listen_keys_reach_the_broker(ok, served, monkeypatch):
    ok("serve")
    assert (served["listen_subscribes"], served["limits"].subscriptions) == (False, 10_000)
    monkeypatch.setenv("MQLITE_LISTEN_SUBSCRIBES", "on")
    monkeypatch.setenv("MQLITE_MAX_SUBSCRIPTIONS", "3")
    ok("serve")
    assert (served["listen_subscribes"], served["limits"].subscriptions) == (True, 3)


def test_the_health_check_succeeds_only_for_status_200(cli, monkeypatch, database):
    with mqlite.open(":memory:") as mq, mq.serving(tokens="off") as url:
        for host in "", "0.0.0.0", "localhost":
            monkeypatch.setenv("MQLITE_ADDR", f"{host}:{url.rpartition(':')[2]}")
            assert cli("healthcheck") == (0, "ok\n", "")
        assert cli("healthcheck", "--url", f"{url}/readyz").code == 0
        assert "HTTP status 404" in cli("healthcheck", "--url", f"{url}/missing").err
        assert "HTTP status 301" in cli("healthcheck", "--url", f"{url}/ui").err
    assert cli("healthcheck").code == 1
    assert not database.exists()


def test_the_health_check_gives_up_on_a_silent_server(cli):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"http://user:secret@127.0.0.1:{silent.getsockname()[1]}/healthz"
        code, _, err = cli("healthcheck", "--url", url, "--timeout", "10ms")
    assert (code, "timed out" in err, "secret" in err) == (1, True, False)


@pytest.mark.parametrize("url", ["", "127.0.0.1:1", "ftp://127.0.0.1/", "http://127.0.0.1:port/"])
def test_the_health_check_refuses_an_invalid_url(cli, url):
    code, _, err = cli("healthcheck", "--url", url)
    assert (code, "--url must be" in err) == (1, True)


def test_the_health_check_refuses_a_url_as_the_listen_address(cli, monkeypatch):
    monkeypatch.setenv("MQLITE_ADDR", "http://127.0.0.1:1")
    assert "MQLITE_ADDR must be an address" in cli("healthcheck").err
