"""Calls that fail in real libraries, and what handlers read from their errors."""

import dataclasses
import json
import sqlite3
import subprocess
import threading
import urllib.request
from collections import OrderedDict
from contextlib import closing, contextmanager
from decimal import Decimal
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import NamedTuple

import httpx2 as httpx
import pydantic
import requests
import sqlalchemy
from django.core.exceptions import ValidationError
from django.utils.functional import lazystr
from pydantic_core import PydanticCustomError

SECRET = "planted0secret"
HEADERS = {"Authorization": f"Basic {SECRET}", "X-Shop": SECRET, "Cookie": f"id={SECRET}"}


class Provider(BaseHTTPRequestHandler):
    url = ""

    def do_POST(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.path.startswith("/drop"):
            return
        body = '{"error": {"code": "declined", "message": "refusée"}}'.encode()
        self.send_response_only(307 if self.path.startswith("/moved") else 402)
        self.send_header("Location", "/charges")
        self.send_header("Retry-After", "7")
        self.send_header("Set-Cookie", f"session={SECRET}")
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


@contextmanager
def serving():
    with HTTPServer(("127.0.0.1", 0), Provider) as server:
        Provider.url = f"http://127.0.0.1:{server.server_port}"
        thread = threading.Thread(target=server.serve_forever, args=[0.01])
        thread.start()
        try:
            yield
        finally:
            server.shutdown()
            thread.join()


def throw(error):
    raise error


def post(client, path="moved"):
    with client:
        url = f"{Provider.url}/{path}?k={SECRET}"
        client.post(url, headers=HEADERS, json={"card": SECRET}).raise_for_status()


def with_httpx(path="moved"):
    post(httpx.Client(verify=False, trust_env=False, follow_redirects=True), path)


def with_requests(path="moved"):
    session = requests.Session()
    session.trust_env = False
    post(session, path)


def with_urllib():
    request = urllib.request.Request(f"{Provider.url}/?k={SECRET}", b"", HEADERS)
    urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request)


def with_sqlalchemy():
    engine = sqlalchemy.create_engine(
        "sqlite://", poolclass=sqlalchemy.NullPool, hide_parameters=True
    )
    with engine.connect() as connection:
        connection.exec_driver_sql("SELECT ? FROM nowhere", (SECRET,))


def with_sqlite():
    with closing(sqlite3.connect(":memory:")) as db:
        db.executescript("CREATE TABLE t (x UNIQUE); INSERT INTO t VALUES (1), (1)")


class Order(pydantic.BaseModel):
    count: int = pydantic.Field(gt=0)
    items: list[int] = []
    code: str = ""
    note: str = ""

    @pydantic.field_validator("code", "note")
    @classmethod
    def refuse(cls, value):
        raise ValueError("empty") if not value else PydanticCustomError("bad", "no {x}", {"x": 1})


class Login(pydantic.BaseModel, hide_input_in_errors=True):
    pin: int


class Line(NamedTuple):
    path: Path
    price: Decimal


@dataclasses.dataclass(frozen=True, slots=True)
class Problem:
    code: str
    details: object = None


class Account:
    def __init__(self):
        self.name, self.api_key, self.pin = "shop", SECRET, pydantic.SecretStr(SECRET)
        self.database = f"postgresql://shop:{SECRET}@db/shop"
        self.owner = self


class Refused(Exception):
    def __init__(self, problem):
        super().__init__("refused")
        self.problem = problem


class Quiet(Exception):
    def __str__(self):
        return "refused"


def in_group():
    try:
        with_httpx()
    except httpx.HTTPError as error:
        raise ExceptionGroup("all", [error, Refused(Problem("late"))]) from error


def read_response(error):
    response = error.response
    headers = response.headers
    return [
        *(
            response.status_code,
            response.text,
            response.json(),
            response.content,
            str(response.url),
        ),
        *(headers["retry-after"], headers.get("Other"), "Set-Cookie" in headers, [*headers]),
        *(error.request.method, [each.status_code for each in response.history]),
    ]


def read_and_close(error):
    with error:
        return [error.code, error.reason, error.headers["Retry-After"], json.load(error)]


def read_causes(error):
    return error and [
        repr(error),
        read_causes(error.__cause__ or (None if error.__suppress_context__ else error.__context__)),
    ]


SHOP = Account()
DETAILS = [Line(Path("a/b"), Decimal("1.50")), {1: {2}}, OrderedDict(a=b"\xff"), float("inf")]
ERRORS = {
    "httpx": (with_httpx, read_response),
    "requests": (with_requests, read_response),
    "httpx connection": (lambda: with_httpx("drop"), read_causes),
    "requests connection": (lambda: with_requests("drop"), read_causes),
    "urllib": (with_urllib, read_and_close),
    "sqlalchemy": (with_sqlalchemy, lambda e: [e.statement, e.orig.sqlite_errorname, e.code]),
    "sqlite3": (with_sqlite, lambda e: e.sqlite_errorcode),
    "pydantic": (
        lambda: Order.model_validate_json('{"count": 0, "items": 1, "code": "", "note": "x"}'),
        lambda e: [e.errors(), e.json(), e.title, e.error_count()],
    ),
    "pydantic hidden": (lambda: Login(pin=SECRET), lambda e: e.errors(include_input=False)),
    "django": (
        lambda: throw(
            ValidationError(
                {"password": ValidationError(lazystr("%(n)d is short"), "short", {"n": 3})}
            )
        ),
        lambda e: [e.message_dict, e.error_dict["password"][0].code],
    ),
    "dataclass": (
        lambda: throw(Refused(Problem("no stock", DETAILS))),
        lambda e: [dataclasses.asdict(e.problem), e.problem == Problem("no stock", DETAILS)],
    ),
    "model": (
        lambda: throw(Refused(Order(count=1))),
        lambda e: e.problem.model_dump(exclude_unset=True),
    ),
    "object": (
        lambda: throw(Refused(Account())),
        lambda e: [e.problem.name, isinstance(e.problem, Account)],
    ),
    "constant": (lambda: throw(Refused(Problem("a", SHOP))), lambda e: e.problem.details is SHOP),
    "sdk": (
        lambda: throw(
            Refused({"code": 1, "headers": {"set-cookie": SECRET}, "request": {"headers": HEADERS}})
        ),
        lambda e: e.problem["code"],
    ),
    "subprocess": (
        lambda: throw(subprocess.CalledProcessError(1, [Path("ls")], bytearray(b"out"), b"err")),
        lambda e: [e.cmd, e.stdout, e.stderr],
    ),
    "os": (lambda: throw(BlockingIOError(11, "busy", 5)), lambda e: e.characters_written),
    "unicode": (b"caf\xe9".decode, lambda e: [e.object, e.start]),
    "json": (lambda: json.loads("[,"), lambda e: [e.doc, e.lineno]),
    "group": (
        in_group,
        lambda e: [
            read_response(e.exceptions[0]),
            e.exceptions[1].problem,
            read_response(e.__cause__),
            e.__context__ is e.__cause__,
        ],
    ),
}
"""For each kind, a function that raises the error and one that reads it."""
