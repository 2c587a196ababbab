"""Write docs/rest-reference.md out of the description that the broker serves at /openapi.json.

python tools/rest_reference.py
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from mqlite.broker.rest.openapi import ERROR_STATUS_DESCRIPTIONS, build_openapi_document

PAGE = Path(__file__).resolve().parent.parent / "docs" / "rest-reference.md"
_HEAD = """\
# `/v1` reference

Generated from `/openapi.json` by `tools/rest_reference.py`. See [BlockQueue API](rest.md) for an introduction.

A response is an object whose `data` field is described here. Fields are required unless marked *optional*; an optional field may be null.
A *duration* is written as in Go: `500ms`, `30s`, `1h30m`. A time is in RFC 3339, in UTC.
"""
_KINDS = {
    "string": "text",
    "boolean": "boolean",
    "object": "map of text",
    "go-duration": "duration",
    "date-time": "time",
    "uuid": "UUID",
}


def page() -> str:
    """The whole page."""
    return _HEAD + "".join(f"{line}\n" for line in _lines())


def _lines() -> Iterator[str]:
    document = build_openapi_document()
    for tag in document["tags"]:
        yield from ("", f"## Operations: {tag['name']}", "")
        yield from ("| Operation | Request | `data` | Effect |", "|---|---|---|---|")
        for path, methods in document["paths"].items():
            for method, about in methods.items():
                if about["tags"] == [tag["name"]]:
                    yield _operation(f"{method.upper()} {path}", about)
    yield from ("", "## Statuses", "", "| Status | Meaning |", "|---|---|")
    yield from (f"| {status} | {text} |" for status, text in ERROR_STATUS_DESCRIPTIONS.items())
    yield from ("", "## Objects")
    schemas = document["components"]["schemas"]
    for name, schema in sorted(schemas.items()):
        yield from ("", f"### {name}", "")
        yield from _object(schema, _base(schema, schemas))


def _base(schema: dict[str, Any], schemas: dict[str, Any]) -> tuple[str, list[str]]:
    """The name and fields of the largest object that this one extends. Objects with only two
    fields do not count, because they match by chance."""
    bases = [
        (name, [*other["properties"]])
        for name, other in schemas.items()
        if len(other["properties"]) > 2 and _fields(other).items() < _fields(schema).items()
    ]
    return max(bases, key=lambda base: len(base[1]), default=("", []))


def _fields(schema: dict[str, Any]) -> dict[str, str]:
    """The description of each field."""
    return {
        field: f"`{field}` ({'' if field in schema['required'] else 'optional '}{_kind(about)})"
        + (f": {about['description']}" if "description" in about else "")
        for field, about in schema["properties"].items()
    }


def _object(schema: dict[str, Any], base: tuple[str, list[str]]) -> Iterator[str]:
    """Names each field once. Those without an explanation share a line."""
    name, inherited = base
    extends = f" It has the fields of [{name}](#{name.lower()}), and these:" if name else ""
    # The first sentence only rephrases the object's name, or the operation that links to it.
    if notes := (schema["description"].partition(". ")[2] + extends).strip():
        yield from (notes, "")
    own = {field: text for field, text in _fields(schema).items() if field not in inherited}
    explained = [field for field in own if "description" in schema["properties"][field]]
    if plain := [text for field, text in own.items() if field not in explained]:
        yield f"- {', '.join(plain)}"
    yield from (f"- {own[field]}" for field in explained)


def _operation(route: str, about: dict[str, Any]) -> str:
    asked = [f"`?{each['name']}`" for each in about["parameters"] if each["in"] == "query"]
    if "requestBody" in about:
        asked.append(_kind(about["requestBody"]["content"]["application/json"]["schema"]))
    answers = [each["content"] for each in about["responses"].values() if "content" in each]
    data = answers[0]["application/json"]["schema"]["properties"]["data"] if answers else None
    text = f"{about['summary']}. {about.get('description', '')}".strip()
    return f"| `{route}` | {', '.join(asked)} | {_kind(data) if data else ''} | {text} |"


def _kind(schema: dict[str, Any]) -> str:
    """What a value is, in a word or two."""
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return f"[{name}](#{name.lower()})"
    if "enum" in schema:
        return ", ".join(f"`{each}`" for each in schema["enum"] if each)
    kind = schema.get("type")
    if kind is None:
        return _kind(schema["anyOf"][0])
    if kind == "array":
        return f"list of {_kind(schema['items'])}"
    formats = [each["format"] for each in (schema, *schema.get("anyOf", ())) if "format" in each]
    name = str([*formats, kind if isinstance(kind, str) else kind[0]][0])
    return _KINDS.get(name, name)


if __name__ == "__main__":
    PAGE.write_text(page())
