"""The OpenAPI document of the main API describes what the broker does."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
import requests

import mqlite
from support.patience import PATIENCE_S

TOKEN = "openapi-test-token"
MESSAGE = {"body": "AP8=", "subject": "task", "properties": {"k": "v"}}


@pytest.fixture
def mq() -> Iterator[mqlite.Embedded]:
    with mqlite.open(":memory:", clock=mqlite.ManualClock()) as mq:
        yield mq


@pytest.fixture
def url(mq: mqlite.Embedded) -> Iterator[str]:
    with mq.serving(tokens=[TOKEN], monitor_tokens=["monitor"]) as url:
        yield url


@pytest.fixture
def document(url: str) -> Any:
    return requests.get(f"{url}/mqlite.v1/openapi.json", timeout=PATIENCE_S).json()


def post(url: str, body: object, token: str = TOKEN) -> requests.Response:
    headers = {"Authorization": f"Bearer {token}"}
    return requests.post(url, json=body, headers=headers, timeout=PATIENCE_S)


def resolve(document: Any, part: Any) -> Any:
    if "$ref" not in part:
        return part
    *_, section, name = part["$ref"].split("/")
    return document["components"][section][name]


def schema_of(document: Any, body: Any) -> Any:
    return resolve(document, resolve(document, body)["content"]["application/json"]["schema"])


def test_the_document_has_every_operation_and_allows_new_fields(url: str, document: Any) -> None:
    assert [*document["paths"]] == requests.get(url, timeout=PATIENCE_S).json()["endpoints"]
    schemas = document["components"]["schemas"]
    assert schemas["Send"]["additionalProperties"] is False
    for name in ("Job", "OutMessage", "Limit", "ErrorBody"):
        assert "additionalProperties" not in schemas[name]
    assert schemas["MessageData"]["properties"]["body"]["contentEncoding"] == "base64"
    fields = [field for schema in schemas.values() for field in schema["properties"].values()]
    assert all("items" in field for field in fields if field.get("type") == "array")


@pytest.mark.slow
def test_the_document_is_valid(document: Any) -> None:
    from openapi_spec_validator import validate

    validate(document)


@pytest.mark.slow
def test_the_permissions_are_those_that_the_broker_checks(url: str, document: Any) -> None:
    tokens = {"observe": "monitor"}
    for number, name in enumerate(("send", "listen")):
        key = {"id": str(number + 1) * 32, "name": name, "permissions": [name]}
        tokens[name] = post(f"{url}/mqlite.v1.AuthService/CreateKey", key).json()["token"]
    for path, item in document["paths"].items():
        allowed = {name for name in tokens if post(url + path, [], tokens[name]).status_code != 403}
        assert allowed == set(item["post"]["x-permissions"]) - {"manage"}, path


def arguments_for(mq: mqlite.Embedded, method: str) -> dict[str, Any]:
    """Prepares a running job for an operation, and returns values for the fields of its request."""
    name, topic = method, f"{method}.topic"
    mq.subscribe(topic, f"{method}.subscription")
    mq.create_queue(name)
    mq.enqueue(name, "x", id=name, subject=name, limit=mqlite.limit(name, concurrency=1))
    mq.receive(name)[0].abandon(error="ValueError: no")
    [running] = mq.receive(name)
    mq.send(name, b"\xff")
    lease = {"seq_number": running.seq_number, "lock_token": running.lock_token}
    values = lease | dict.fromkeys(("queue", "name", "id", "key", "task", "target"), name)
    values |= {"topic": topic, "queues": [name], "keys": [name], "explain": True}
    values["messages"] = [lease if "Batch" in method else MESSAGE]
    values["jobs"] = [{"queue": name, "message": MESSAGE}]
    if method.endswith("Message"):
        values["message_id"] = mq.publish(topic, "x").message_id
    if method.endswith("Topic"):
        values["name"] = topic
    if "Schedule" in method:
        mq.create_schedule(name, queue=name, cron="0 3 * * *")
    return values | {
        "BulkStep": {"action": "cancel"},
        "CreateKey": {"id": "a" * 32, "permissions": ["send"]},
        "Heartbeat": {"worker": {"id": "worker", "queues": [name]}},
        "ListAttempts": {"id": ""},
        "NextRuns": {"cron": "0 3 * * *"},
        "SetLimit": {"concurrency": 2},
    }.get(method, {})


@pytest.mark.slow
def test_real_responses_fit_the_document(mq: mqlite.Embedded, url: str, document: Any) -> None:
    from jsonschema import Draft202012Validator

    for schema in document["components"]["schemas"].values():
        schema["additionalProperties"] = False  # This finds the fields that the document lacks.
    statuses = []
    for path, item in document["paths"].items():
        operation = item["post"]
        fields = schema_of(document, operation["requestBody"])["properties"]
        values = arguments_for(mq, operation["operationId"])
        response = post(url + path, {name: values[name] for name in values if name in fields})
        described = resolve(document, operation["responses"][str(response.status_code)])
        schema = schema_of(document, described) | {"components": document["components"]}
        Draft202012Validator(schema).validate(response.json())
        assert response.ok or f"`{response.json()['code']}`" in described["description"]
        statuses.append(response.status_code)
    assert statuses.count(200) >= 75
    assert {400, 404, 409} <= set(statuses)
