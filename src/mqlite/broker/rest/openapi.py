"""Generates the OpenAPI 3.1 document of `/v1` from the endpoints' request and response types."""

from __future__ import annotations

import inspect
import re
import sys
from functools import cache
from http import HTTPStatus
from typing import Any, Final

import msgspec

from mqlite import __version__
from mqlite.broker.rest.contract import TABLE
from mqlite.broker.rest.endpoints import RestEndpoint
from mqlite.wire.blockqueue import fields, outputs

_ENDPOINTS: Final = [each for each in TABLE.endpoints if not each.path.endswith("/")]
"""The endpoints to document. Paths with a trailing slash are left out, because they are aliases,
which would become duplicate methods in generated clients."""
_REF: Final = "#/components/schemas/{name}"
ERROR_STATUS_DESCRIPTIONS: Final = {
    400: "The request is invalid; `detail` says why.",
    401: "No valid token.",
    403: "The token does not allow this.",
    404: "The topic, subscriber, message or schedule does not exist.",
    409: "The request conflicts with the current state; `reason` says how.",
    413: "The request is too large.",
    429: "The broker is overloaded; retry after `Retry-After` seconds.",
    503: "The broker is stopping, or its database cannot be written to.",
}
"""The description of each error status."""
_COMMON_STATUSES: Final = (400, 401, 403, 429, 503)
_DURATION: Final = {"type": "string", "format": "go-duration", "examples": ["30s"]}
_QUERY_PARAMETERS: Final[dict[str, tuple[dict[str, Any], str]]] = {
    "limit": (
        {"type": ["integer", "string"], "examples": [100]},
        f"Maximum number of items, up to {fields.MAX_ITEMS}. An invalid value is ignored.",
    ),
    "cursor": (
        {"type": "string", "format": "cursor"},
        "The `next_cursor` of the previous page.",
    ),
    "wait_for": (
        {"type": "string", "enum": ["commit", ""]},
        "`commit`: respond after the message is written.",
    ),
    "timeout": (_DURATION, "How long to wait for the first message, up to 60s. By default 30s."),
    "lease": (
        _DURATION,
        "Length of the lease, up to 12h. By default the subscriber's setting.",
    ),
    "force": ({"type": "boolean"}, "Run even if the previous run is unfinished."),
}
"""The JSON schema and the description of each query parameter."""
_NAME: Final = {"type": "string", "format": "name"}
_PATH_PARAMETERS: Final[dict[str, tuple[dict[str, Any], str]]] = {
    "topic": (_NAME, "The name of a topic."),
    "subscriber": (_NAME, "The name of a subscriber of the topic."),
    "id": ({"type": "string", "format": "uuid"}, "The id that the broker assigned."),
}
"""The JSON schema and the description of each path parameter."""
_LINKS: Final[dict[str, tuple[str, dict[str, str], str]]] = {
    "create_topic": (
        "/topics/{topic}",
        {"topic": "$response.body#/data/name", "subscriber": "$request.body#/subscribers/0/name"},
        "",
    ),
    "publish_message": (
        "/topics/{topic}/messages/{id}",
        {"topic": "$request.path.topic", "id": "$response.body#/data/message_id"},
        "",
    ),
    "claim_deliveries": (
        "/topics/{topic}/subscribers/{subscriber}/messages/{id}",
        {
            "topic": "$request.path.topic",
            "subscriber": "$request.path.subscriber",
            "id": "$response.body#/data/0/id",
        },
        "$response.body#/data/0/receipt_token",
    ),
    "create_schedule": (
        "/topics/{topic}/schedules/{id}",
        {"topic": "$request.path.topic", "id": "$response.body#/data/id"},
        "",
    ),
}
"""The OpenAPI links, which say how values from one operation can be used to call others. Each entry
has the name of the first operation as its key, and a tuple of:

- the path prefix of the operations that it links to;
- an OpenAPI runtime expression for each of their path parameters;
- the expression for the receipt token, or an empty string if there is none.
"""


@cache
def openapi_json(prefix: str = "") -> bytes:
    """Returns the document as JSON, for a broker that is mounted under `prefix`."""
    return msgspec.json.encode(build_openapi_document(prefix))


def build_openapi_document(prefix: str = "") -> dict[str, Any]:
    """Returns the document as a dictionary."""
    bodies = [endpoint.body for endpoint in _ENDPOINTS if endpoint.body is not None]
    responses = [endpoint.data for endpoint in _ENDPOINTS if endpoint.data is not None]
    types = [outputs.Problem, *bodies, *responses]
    schemas, components = msgspec.json.schema_components(types, ref_template=_REF)
    for component in components.values():
        for field in component["properties"].values():
            # Drop the default, because the field's description explains what omitting it means.
            field.pop("default", None)
            if "enum" in field:
                field["type"] = "string"
    # Only the components that request bodies use accept nulls.
    for name in msgspec.json.schema_components(bodies)[1]:
        _accept_nulls(components[name])
    # The range of `jitter` applies only if jitter is enabled.
    components["RetryPolicy"]["anyOf"] = [
        {"properties": {"jitter": {"minimum": 0, "maximum": 1}}},
        {"properties": {"disable_jitter": {"const": True}}, "required": ["disable_jitter"]},
    ]
    schemas_by_type = dict(zip(map(str, types), schemas, strict=True))
    paths: dict[str, dict[str, Any]] = {}
    for endpoint in _ENDPOINTS:
        paths.setdefault(endpoint.path, {})[endpoint.method.lower()] = _operation(
            endpoint, schemas_by_type
        )
    modules = dict.fromkeys(endpoint.handler.__module__ for endpoint in _ENDPOINTS)
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "mqlite, BlockQueue's contract",
            "version": __version__,
            "description": "Topics with durable subscribers over HTTP.",
            "license": {"name": "MIT", "identifier": "MIT"},
        },
        "servers": [{"url": f"{prefix}/v1"}],
        "security": [{}, {"bearer": []}],
        "tags": [
            {"name": _tag(each), "description": _docstring_line(sys.modules[each])}
            for each in modules
        ],
        "paths": paths,
        "components": {
            "schemas": components,
            "securitySchemes": {"bearer": {"type": "http", "scheme": "bearer"}},
            "responses": {
                str(status): {
                    "description": text,
                    "content": {
                        "application/problem+json": {
                            "schema": schemas_by_type[str(outputs.Problem)]
                        }
                    },
                }
                for status, text in ERROR_STATUS_DESCRIPTIONS.items()
            },
        },
    }


def _accept_nulls(schema: dict[str, Any]) -> None:
    """Changes a schema so that optional fields, and the values of message headers, may be null."""
    for name, field in schema["properties"].items():
        if name in schema["required"]:
            continue
        if "$ref" in field:
            schema["properties"][name] = {"anyOf": [field, {"type": "null"}]}
        else:
            field["type"] = [field["type"], "null"]
            if "enum" in field:
                field["enum"] = [*field["enum"], None]
        if "additionalProperties" in field:
            field["additionalProperties"] = {"type": ["string", "null"]}


def _tag(module: str) -> str:
    return module.rpartition(".")[2]


def _docstring_line(documented: Any) -> str:
    return (inspect.getdoc(documented) or "").replace("\n", " ")


def _operation(endpoint: RestEndpoint, schemas: dict[str, Any]) -> dict[str, Any]:
    summary, _, details = (inspect.getdoc(endpoint.handler) or "").partition("\n\n")
    operation: dict[str, Any] = {
        "operationId": endpoint.name,
        "summary": summary.replace("\n", " ").removesuffix("."),
        "tags": [_tag(endpoint.handler.__module__)],
        "parameters": [
            _parameter(name, "path", _PATH_PARAMETERS, required=True)
            for name in _path_parameter_names(endpoint.path)
        ]
        + [_parameter(name, "query", _QUERY_PARAMETERS) for name in endpoint.query],
        "responses": {
            str(status): _response(endpoint, status, schemas) for status in _statuses(endpoint)
        },
    }
    if details:
        operation["description"] = details.replace("\n", " ")
    if endpoint.body is not None:
        schema = schemas[str(endpoint.body)]
        if endpoint.optional:
            schema = {"anyOf": [schema, {"type": "null"}]}
        operation["requestBody"] = {
            "required": not endpoint.optional,
            "content": {"application/json": {"schema": schema}},
        }
    return operation


def _path_parameter_names(path: str) -> list[str]:
    return re.findall(r"{(\w+)}", path)


def _parameter(
    name: str,
    location: str,
    definitions: dict[str, tuple[dict[str, Any], str]],
    **extra_fields: Any,
) -> dict[str, Any]:
    schema, text = definitions[name]
    return {"name": name, "in": location, "schema": schema, "description": text, **extra_fields}


def _statuses(endpoint: RestEndpoint) -> list[int]:
    """Returns every HTTP status that an endpoint can respond with."""
    not_found = (404,) if "{" in endpoint.path else ()
    too_large = (413,) if endpoint.body is not None else ()
    return sorted({*endpoint.statuses, *_COMMON_STATUSES, *not_found, *too_large})


def _response(endpoint: RestEndpoint, status: int, schemas: dict[str, Any]) -> dict[str, Any]:
    if status in ERROR_STATUS_DESCRIPTIONS:
        return {"$ref": f"#/components/responses/{status}"}
    response: dict[str, Any] = {"description": HTTPStatus(status).phrase}
    if endpoint.data is not None and status != HTTPStatus.NO_CONTENT:
        data = {
            "type": "object",
            "properties": {"data": schemas[str(endpoint.data)]},
            "required": ["data"],
        }
        response["content"] = {"application/json": {"schema": data}}
    if endpoint.name in _LINKS:
        response["links"] = _links(*_LINKS[endpoint.name])
    return response


def _links(prefix: str, values: dict[str, str], receipt: str) -> dict[str, Any]:
    """Returns links to every operation under `prefix` whose path parameters are all in `values`.
    The three arguments are one entry of `_LINKS`."""
    links: dict[str, Any] = {}
    for endpoint in _ENDPOINTS:
        names = _path_parameter_names(endpoint.path)
        if endpoint.path.startswith(prefix) and values.keys() >= set(names):
            link = links[endpoint.name] = {
                "operationId": endpoint.name,
                "parameters": {name: values[name] for name in names},
            }
            if receipt and endpoint.settles:
                link["requestBody"] = {"receipt_token": receipt}
    return links
