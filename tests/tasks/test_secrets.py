"""Secret arguments reach their task, and neither a display nor an error tracker."""

import asyncio
import hashlib
import json
import socket
from dataclasses import dataclass
from ipaddress import ip_address

import pytest
from celery import Celery
from kombu.exceptions import OperationalError
from pydantic import (
    BaseModel,
    HttpUrl,
    IPvAnyAddress,
    PostgresDsn,
    SecretBytes,
    SecretStr,
    field_serializer,
)
from sentry_sdk.serializer import serialize
from sentry_sdk.utils import event_from_exception

import mqlite
from mqlite.cli.output import format_peeked_message
from mqlite.integrations.celery.database import close_databases

WORD = "swordfish"


@dataclass
class Login:
    password: SecretStr


class Revealing(BaseModel):
    password: SecretStr

    @field_serializer("password")
    def reveal(self, value):
        return value.get_secret_value()


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (SecretStr, SecretStr(WORD)),
        (SecretStr | None, SecretStr(WORD * 1000)),
        (SecretBytes, SecretBytes(WORD.encode())),
        (dict[str, SecretStr], {"a": SecretStr(WORD)}),
        (Login, Login(SecretStr(WORD))),
        (Revealing, Revealing(password=WORD)),
    ],
)
def test_a_secret_argument_arrives_and_is_masked(app, kind, value):
    @app.task(name="sign_in")
    def sign_in(user: str, secret: kind):
        return secret == value

    job = sign_in.enqueue("ann", value)
    [message] = app.mq.peek("default")
    assert message.sensitive
    assert WORD not in format_peeked_message(message) + job.status().arguments
    assert job.result() is True
    assert job.status().arguments.startswith('{"kwargs":{"user":"ann","secret":"**********"')
    assert not app.mq.find_jobs(arguments=WORD).jobs


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (HttpUrl, HttpUrl("https://shop.example/a")),
        (list[HttpUrl], [HttpUrl("https://shop.example")]),
        (PostgresDsn | None, PostgresDsn("postgresql://a,b/shop")),
        (IPvAnyAddress, ip_address("::1")),
    ],
)
def test_pydantics_types_are_arguments_and_results(app, kind, value):
    @app.task(name="echo", unique=True)
    def echo(given: kind) -> kind:
        def step() -> kind:
            return given

        assert mqlite.current_task().step("step", step) == value
        return given

    assert echo.enqueue(value).result() == value


def test_a_secret_is_refused_where_it_would_not_be_masked(app):
    task = app.task(name="leak", retries=0)(lambda value: SecretStr(WORD))
    with pytest.raises(mqlite.InvalidArgument, match="SecretStr is a secret"):
        task.enqueue(SecretStr(WORD))
    with pytest.raises(mqlite.JobFailed, match="SecretStr is a secret"):
        task.enqueue(1).result()


@pytest.mark.parametrize("name", ["user", "password"])
def test_an_update_keeps_a_secret_masked(app, name):
    @app.task
    def join(user: str, password: SecretStr):
        return {"user": user, "password": password.get_secret_value()}

    job = join.enqueue("new", SecretStr(WORD))
    updated = app.mq.update_job(job.id, kwargs={name: "new"})
    assert updated.arguments == '{"kwargs":{"user":"new","password":"**********"}}'
    assert job.result()[name] == "new"


def sign_in(password: SecretStr): ...


def test_different_secrets_never_share_a_key(app):
    task = app.task(name="all", unique=True)(sign_in)
    assert [task.enqueue(SecretStr(each)).duplicate for each in "aba"] == [False, False, True]
    task = app.task(name="template", unique="{password}")(sign_in)
    with pytest.raises(mqlite.InvalidArgument, match="names a secret"):
        task.enqueue(SecretStr(WORD))
    with pytest.warns(UserWarning, match="stored and shown"):
        task.enqueue(WORD)


@pytest.mark.parametrize(
    ("options", "count"),
    [
        ({"unique": "{word}"}, 1),
        ({"unique": lambda word: word}, 1),
        ({"limit": mqlite.limit("{word}", concurrency=1)}, 1),
        ({"unique": lambda word: hashlib.sha256(word.encode()).hexdigest()}, 0),
        ({"unique": True, "limit": 1}, 0),
    ],
)
def test_a_key_from_hidden_arguments_gets_one_warning(app, recwarn, options, count):
    task = app.task(name="task", keep_arguments=False, **options)(lambda word: None)
    task.enqueue(WORD)
    task.enqueue(WORD)
    assert sum("keep_arguments=False" in str(each.message) for each in recwarn) == count


def through_celery(url):
    try:
        with Celery(broker=f"mqlite+{url}", set_as_current=False) as celery:
            celery.connection().connect()
    finally:
        close_databases()


@pytest.mark.slow
@pytest.mark.parametrize("query", ["", "?unknown=1"])
@pytest.mark.parametrize(
    "use",
    [
        mqlite.open,
        lambda url: asyncio.run(mqlite.open_async(url)),
        lambda url: mqlite.App(url).task(sign_in).enqueue("x"),
        lambda url: asyncio.run(mqlite.App(url, schema="other").task(sign_in).aenqueue("x")),
        lambda url: mqlite.App(url, retries=-1),
        through_celery,
    ],
)
def test_no_frame_reports_the_databases_password(use, query):
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        with pytest.raises((mqlite.MqliteError, OperationalError)) as caught:
            use(f"postgresql://ann:{WORD}@127.0.0.1:{refusing.getsockname()[1]}/shop{query}")
    errors = serialize(event_from_exception(caught.value)[0])["exception"]["values"]
    frames = [frame for each in errors for frame in each.get("stacktrace", {}).get("frames", ())]
    leaking = {
        (each["module"], each["function"]) for each in frames if WORD in json.dumps(each["vars"])
    }
    assert {module for module, _ in leaking} <= {__name__}, leaking
