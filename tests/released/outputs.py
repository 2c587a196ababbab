"""The part of the public surface that scripts see: commands, flags, routes, JSON and metrics."""

from __future__ import annotations

import json
import os
import re
import shlex
import time
import urllib.error
import urllib.request
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing, redirect_stderr, redirect_stdout
from importlib import metadata
from tempfile import TemporaryFile
from typing import Any
from unittest.mock import patch

import mqlite

_TOKEN = "token-of-the-surface"
_KEY = "0123456789abcdef" * 2
_VARYING = {"warnings", "free_pages", "wal_size_bytes"}
"""Fields that are omitted when empty, which depends on the machine."""
_SEND = "send q x --subject s --prop k=v --priority 1 --ttl 1h --reply-to r --message-id m"
_WEIGHTED = "--limit-key w --quota 9 --cost 5 --share s --share-concurrency 1"
_COMMANDS = f"""
    create-queue q --keep-leases; subscribe t s --expr true; list-subscriptions; test-filter true x
    {_SEND}; receive q --no-ack; renew q LEASE; release q LEASE; receive q --no-ack; abandon q LEASE
    receive q --no-ack; defer q LEASE; receive-deferred q --seq SEQ; reject q LEASE; failures q SEQ
    peek q; list; metrics q; redrive q; receive q --no-ack; complete q LEASE; purge-dlq q --all
    schedule q x --at 1h; cancel q SEQ; schedule q x --at 1h; deliver-now q --seq SEQ
    send q x; receive q --delete; pause q; resume q
    key create --name n --permissions send --id {_KEY}; key list
    key revoke --id {_KEY}; jobs enqueue q x --id j; jobs list; jobs show j; attempts j
    tasks pause p; tasks paused; tasks list; tasks resume p; limits set l --concurrency 1; limits list
    limits reset l; jobs update j --priority 0; bulk update --queue q --priority 0
    jobs signal j go 1; task-stats; jobs cancel j; workers list; send q x; receive q --no-ack; reject q LEASE
    failure-groups; bulk retry --queue q; bulk cancel --queue q; bulk delete --queue q
    schedules create c x --queue q --cron '0 3 * * *'; schedules list; schedules run c
    schedules runs c; schedules pause c; schedules resume c; schedules delete c
    create-queue f; jobs enqueue f x --id k; receive f --no-ack; reject f LEASE; jobs retry k
    topics create u; subscribe u v; publish u x; message u ID; cancel-message u ID; topics list
    topics create h --retain 1h; subscribe h hs; publish h x; replay hs --since 1h; topics list
    create-queue b --block-on-dead-letter; send b x --group g; send b x --group g
    receive b --no-ack; reject b LEASE; peek b; list
    key create --name s --permissions listen --queue b; key list
    tasks pause --prop k=v; tasks paused --props; tasks resume --prop k=v
    jobs cancel k; jobs rerun k --dry-run --resume; jobs rerun k --id l; jobs show l
    create-queue e; send e x --group g; erase --queue e --group-id g
    jobs enqueue e x {_WEIGHTED}; jobs enqueue e x {_WEIGHTED} --id w; jobs show w
    limits set w --quota 9 --share-concurrency 2; limits list
    create-queue c; schedule c x --at 1h; update-message c --seq SEQ --body y; jobs list --awaiting go
    key create --name two --send c --listen b; key list
    subscribe t brief --lifetime 1h; list-subscriptions; delete-subscription t brief
    topics pause u; topics resume u; topics delete u; status; observe; unsubscribe t s
"""
_ON_A_FILE = """
    create-queue q; status; vacuum; doctor; migrate; backup b.db; restore b.db; delete-queue q
"""
_MESSAGE = {"body": "eA==", "subject": "s", "message_id": "m", "properties": {"k": "v"}}
_CALLS: list[tuple[str, dict[str, Any]]] = [
    ("Admin/CreateQueue", {"name": "r"}),
    ("Admin/Subscribe", {"topic": "rt", "name": "rs", "filter": {"expr": "true"}}),
    ("Admin/TestFilter", {"expr": "true", "message": _MESSAGE}),
    ("Queue/Send", {"queue": "r", "messages": [_MESSAGE]}),
    ("Queue/Receive", {"queue": "r"}),
    ("Queue/Renew", {"queue": "r", "LEASE": True}),
    ("Queue/Abandon", {"queue": "r", "LEASE": True}),
    ("Queue/Receive", {"queue": "r"}),
    ("Queue/Reject", {"queue": "r", "LEASE": True, "dead_letter_reason": "why"}),
    ("Queue/Peek", {"queue": "r"}),
    ("Queue/Stats", {"queue": "r"}),
    ("Admin/Redrive", {"queue": "r"}),
    ("Queue/Receive", {"queue": "r"}),
    ("Queue/Complete", {"queue": "r", "LEASE": True}),
    ("Queue/Send", {"queue": "nowhere", "messages": [_MESSAGE]}),
    ("Admin/Subscribe", {"topic": "rt", "name": "removed"}),
    ("Admin/DeleteSubscription", {"topic": "rt", "name": "removed"}),
    ("Admin/CreateQueue", {"name": "deleted"}),
    ("Admin/DeleteQueue", {"name": "deleted"}),
    ("Auth/CreateKey", {"id": _KEY[::-1], "name": "n", "permissions": ["send"]}),
    ("Auth/ListKeys", {}),
    *((f"Admin/{name}", {}) for name in ("ListQueues", "ListSubscriptions", "ListStats", "Status")),
    *((f"Admin/{name}", {}) for name in ("ListTopics", "Observe")),
]


def describe() -> dict[str, set[str]]:
    found: defaultdict[str, set[str]] = defaultdict(set)
    plain = {name: value for name, value in os.environ.items() if not name.startswith("MQLITE_")}
    # The clock stands still, so that no field comes and goes with the speed of the machine.
    clock = mqlite.ManualClock(int(time.time() * 1000))
    with (
        patch.dict(os.environ, plain, clear=True),
        mqlite.open("served.db", clock=clock) as mq,
        mq.serving(tokens=[_TOKEN], metrics=True) as url,
    ):
        names = re.findall(r"^  ([a-z-]+(?: [a-z-]+)?)  ", _run("help"), re.MULTILINE)
        for name in names:
            usage = "" if name in ("help", "version") else _run(*name.split(), "-h")
            found[f"command {name}"] = set(re.findall(r"^  (--[\w-]+)", usage, re.MULTILINE))
        mq.maintain()
        remote = ("--endpoint", url, "--token", _TOKEN)
        for subject, words in (
            *_script(_COMMANDS, names, *remote),
            *_script(_ON_A_FILE, names),
            *_broadcasts(mq, names, *remote),
            (
                "output of observe into a pipe",
                _shape(_json(_run("observe", *remote))) & {"backend:str"},
            ),
            *_http(url),
        ):
            found[subject] |= words
    return dict(found)


def _run(*words: str) -> str:
    """What a command that must succeed prints."""
    [entry] = metadata.entry_points(group="console_scripts", name="mqlite")
    with TemporaryFile("w+") as out, TemporaryFile("w+") as err:
        with redirect_stdout(out), redirect_stderr(err):
            code = entry.load()(list(words))
        out.seek(0)
        err.seek(0)
        assert code == 0, (words[:2], err.read())
        return out.read() or err.read()


def _script(script: str, names: list[str], *flags: str) -> Iterator[tuple[str, set[str]]]:
    """Runs the commands that exist. SEQ, LEASE and ID stand for values of earlier output."""
    values: dict[str, str] = {}
    for line in re.split(r"[;\n]", script.strip()):
        words = shlex.split(re.sub("SEQ|LEASE|ID", lambda at: values.get(at[0], ""), line))
        if name := next((name for name in (" ".join(words[:2]), words[0]) if name in names), None):
            output = _json(_run(*words, *flags, "--output", "json"))
            yield f"output of {name}", _shape(output)
            if name in ("receive", "receive-deferred"):
                seq, token = output[0]["seq_number"], output[0].get("lock_token")
                values.update(SEQ=str(seq), LEASE=f"{seq} {token}")
            elif name == "schedule":
                values["SEQ"] = str(output["seq"])
            elif name == "publish":
                values["ID"] = output["message_id"]


def _broadcasts(mq: Any, names: list[str], *flags: str) -> Iterator[tuple[str, set[str]]]:
    """`follow` starts before the value, so that it prints one line and ends."""
    if "follow" in names:
        with closing(mq.follow("c")) as loop:
            start = next(loop).position
        yield from _script(f"broadcast c 1; follow c --after {start} --max 1", names, *flags)


def _http(url: str) -> Iterator[tuple[str, set[str]]]:
    card = json.loads(_request(url)[1])
    yield "response of GET /", _shape(card)
    for path in card["endpoints"]:
        service, _, method = path.rpartition("/")
        yield f"routes POST {service}", {method}
    pages = ("/healthz", "/readyz", "/metrics", "/openapi.json", "/ui/")
    yield "routes GET", {path for path in pages if _request(url + path)[0] == 200}
    lease = {}
    for name, body in _CALLS:
        path = "/mqlite.v1." + name.replace("/", "Service/")
        if path in card["endpoints"]:
            given = {key: value for key, value in body.items() if key != "LEASE"}
            status, text = _request(url + path, given | lease if "LEASE" in body else given)
            response = json.loads(text)
            yield f"response {status} of {name}", _shape(response)
            if name == "Queue/Receive":
                lease = {key: response["messages"][0][key] for key in ("seq_number", "lock_token")}
    metrics = _request(url + "/metrics")[1]
    for family, kind in re.findall(r"^# TYPE (\S+) (\S+)", metrics, re.MULTILINE):
        labels = re.findall(rf"^{family}(?:_count)?\{{(.*)\}}", metrics, re.MULTILINE)
        yield f"metric {family}", {f"type={kind}", *re.findall(r'(\w+)="', " ".join(labels))}
    status, text = _request(url + "/openapi.json")
    if status == 200:
        yield from _openapi(json.loads(text))


def _openapi(document: dict[str, Any]) -> Iterator[tuple[str, set[str]]]:
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            parameters = {each["name"] for each in operation.get("parameters", ())}
            yield f"route {method.upper()} {path}", {*parameters, *operation["responses"]}
    for name, schema in document["components"]["schemas"].items():
        yield f"schema {name}", {*schema.get("properties", ()), *schema.get("enum", ())}


def _request(url: str, body: Any = None) -> tuple[int, str]:
    headers = {"Authorization": f"Bearer {_TOKEN}", "Content-Type": "application/json"}
    data = None if body is None else json.dumps(body).encode()
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        response = opener.open(urllib.request.Request(url, data, headers), timeout=60)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.status, response.read().decode()


def _json(text: str) -> Any:
    try:
        return json.loads(text)
    except ValueError:
        return None


def _shape(value: Any, path: str = "") -> set[str]:
    """The path and type of every value, such as `messages[].body:str`."""
    if isinstance(value, dict):
        prefix = f"{path}." if path else ""
        return {
            word for key in value.keys() - _VARYING for word in _shape(value[key], prefix + key)
        }
    if isinstance(value, list):
        return {word for each in value for word in _shape(each, f"{path}[]")}
    kind = "number" if type(value) in (int, float) else type(value).__name__
    return set() if value is None else {f"{path}:{kind}"}
