"""The option `schema`, the refusal of a second queue, and the error of an exhausted pool."""

import asyncio
import socket
import struct
import traceback

import pytest
from sqlalchemy import make_url

import mqlite
from mqlite.clock import ManualClock
from mqlite.receiver.logins import is_login_refusal
from support import configured, postgres
from support.external import free_port
from support.patience import start
from support.relay import Relay


def test_open_reaches_the_queue_that_an_app_has_in_a_schema(caplog):
    async def count():
        async with await mqlite.open_async(url, schema="site") as mq:
            return (await mq.stats("q")).total

    url = configured.database()
    with mqlite.App(url, schema="site").mq as mq:
        mq.create_queue("q")
    with mqlite.open(make_url(url), schema="site") as mq:
        mq.send("q", "x")
        mq.opened.close_until_next_use()  # It reopens the database, as after a fork.
        mq.send("q", "y")
    assert asyncio.run(count()) == 2
    assert postgres.rows(url, "SELECT 1 FROM pg_tables WHERE schemaname = 'public'") == []
    assert caplog.messages == []


def test_a_schema_without_effect_is_logged(caplog):
    url = postgres.fresh_schema()
    named = url.rpartition("=")[2]
    with mqlite.open(url, schema=named), mqlite.open(":memory:", schema="public"):
        assert caplog.messages == []
    with mqlite.open(url, schema="other") as mq, mqlite.open(":memory:", schema="other"):
        assert mq.opened.location.schema == named
    assert caplog.messages == [
        "schema has no effect, because the URL names another schema",
        "schema has no effect, because the database is not PostgreSQL",
    ]


@pytest.mark.parametrize("hosts", ["a..b", "localhost,.b", "x" * 64])
def test_a_malformed_host_name_is_refused(hosts):
    with pytest.raises(mqlite.InvalidArgument, match="host name is not valid"):
        mqlite.open(f"postgresql://{hosts}/queue")


@pytest.mark.parametrize("schema", ["", "a&sslmode=disable", "Site", 1])
def test_an_invalid_schema_is_refused(schema):
    with pytest.raises(mqlite.InvalidArgument, match="schema must be"):
        mqlite.open(postgres.server(), schema=schema)


def test_a_url_without_a_schema_creates_no_second_queue():
    url = configured.database()
    for schema in "one", "two":
        mqlite.open(url, schema=schema).close()
    for opener in mqlite.open, lambda location: mqlite.App(location).prepare():
        with pytest.raises(
            mqlite.SchemaMismatch, match=r"schema=one or schema=two.*schema=public"
        ) as refusal:
            opener(f"{url}&password=hunter2")
        assert "hunter2" not in str(refusal.value)
    assert postgres.rows(url, "SELECT 1 FROM pg_tables WHERE schemaname = 'public'") == []
    with mqlite.App(url, schema="public").mq as mq:
        mq.create_queue("q")


@pytest.mark.parametrize("how", ["first", "in the URL", "by the option"])
def test_a_queue_in_public_that_is_the_first_or_was_named_is_created(caplog, how):
    url = configured.database()
    if how == "first":
        mqlite.open(url).close()
    for number in range(3):
        mqlite.open(url, schema=f"tenant_{number}").close()
    if how == "in the URL":
        url += "&schema=public"
    mqlite.open(url, **({"schema": "public"} if how == "by the option" else {})).close()
    assert caplog.messages == []


def test_every_call_that_finds_the_pool_exhausted_names_the_setting():
    def begin():
        with mq.transaction():
            pass

    async def send():
        await mqlite.AsyncEmbedded(mq.opened).send("q", "x")

    with mqlite.open(f"{postgres.fresh_schema()}&connections=1", clock=ManualClock()) as mq:
        mq.create_queue("q")
        with mq.transaction():
            # Only one call gets a thread, and the others time out in the store's queue.
            calls = [start(mq.stats, "q") for _ in range(3)]
            calls += [start(begin), start(mq.send, "q", "x"), start(asyncio.run, send())]
            for call in calls:
                with pytest.raises(mqlite.Unavailable, match="connections=") as refusal:
                    call.result()
                assert refusal.value.reason == "overloaded"


@pytest.mark.parametrize(
    ("order", "names_closed_host"), [("open closed", True), ("open open", False)]
)
def test_the_last_host_hides_no_other_hosts_refusal(order, names_closed_host):
    with Relay(postgres.server()) as first, Relay(postgres.server()) as second:
        last_port = free_port() if order == "open closed" else second.port
        hosts = f"127.0.0.1:{first.port},127.0.0.1:{last_port}"
        with pytest.raises(mqlite.Unavailable) as refused:
            mqlite.open(f"postgresql://misspelled:hunter2@{hosts}/postgres")
    text = str(refused.value)
    assert (text.count('role "misspelled"'), "hunter2" in text) == (1, False)
    assert ("Connection refused" in text) == names_closed_host
    # A worker waits for the closed host, which may accept the login after its restart.
    assert is_login_refusal(refused.value) != names_closed_host


@pytest.mark.parametrize("parameter", ["&password=", ";Password="])
def test_a_password_in_a_mistyped_url_reaches_no_error(parameter):
    secret = "hunter2"
    with pytest.raises(mqlite.InvalidArgument, match=r"parameters begin with \?") as refused:
        mqlite.open(f"postgresql://app@127.0.0.1:{free_port()}/app{parameter}{secret}")
    assert secret not in "".join(traceback.format_exception(refused.value))


def test_the_last_host_hides_no_other_hosts_request_for_a_password():
    with socket.create_server(("127.0.0.1", 0)) as server:

        def ask_for_password():
            with server.accept()[0] as client:
                client.recv(1024)
                client.sendall(b"R" + struct.pack("!II", 8, 3))

        asking = start(ask_for_password)
        hosts = f"127.0.0.1:{server.getsockname()[1]},127.0.0.1:{free_port()}"
        with pytest.raises(mqlite.Unavailable, match=r"Connection refused.*no password supplied"):
            mqlite.open(f"postgresql://app@{hosts}/app?sslmode=disable&gssencmode=disable")
        asking.result()
