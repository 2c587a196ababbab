"""The description of `/v1`: it is valid, complete, and true."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import urllib.request
from pathlib import Path
from typing import Any

import pytest
from openapi_spec_validator import validate

from mqlite.broker.rest.contract import TABLE
from support.patience import PATIENCE_S

from .support import Rest

SETTINGS = """
seed = 1
[generation]
codec = "ascii"  # JSON Schema counts characters, the contract bytes
allow-x00 = false
[phases.fuzzing.generation]
max-examples = 3
[phases.stateful.generation]
max-examples = 15
"""


@pytest.fixture(scope="module")
def document(open_url: str) -> Any:
    with urllib.request.urlopen(f"{open_url}/openapi.json") as answer:
        return json.load(answer)


def test_the_document_is_valid(document: Any) -> None:
    validate(document)


def test_every_endpoint_is_described_and_no_other(document: Any) -> None:
    described = {
        (method.upper(), path) for path, methods in document["paths"].items() for method in methods
    }
    assert described == {(each.method, each.path.rstrip("/")) for each in TABLE.endpoints}


def test_generators_of_clients_find_no_name_twice(document: Any) -> None:
    """They call the type of a field by its object and itself, and leave out what collides."""
    schemas = document["components"]["schemas"]
    derived = {
        name + field.title().replace("_", "")
        for name, schema in schemas.items()
        for field, about in schema["properties"].items()
        if "enum" in about or "additionalProperties" in about
    }
    assert not derived & schemas.keys()


def test_every_operation_and_every_parameter_is_explained(document: Any) -> None:
    operations = [each for methods in document["paths"].values() for each in methods.values()]
    assert all(each["summary"] for each in operations)
    assert all(about["description"] for each in operations for about in each["parameters"])
    assert all(each["description"] for each in document["components"]["schemas"].values())
    assert len({each["operationId"] for each in operations}) == len(operations)


def test_the_broker_does_what_the_document_says(open_url: str, tmp_path: Path) -> None:
    """schemathesis sends what fits the document and what does not, and checks the answers."""
    Rest(open_url).create("orders", "billing")
    (tmp_path / "schemathesis.toml").write_text(SETTINGS)
    main = "from schemathesis.cli import schemathesis; schemathesis()"
    options = ("--checks", "all", "--warnings", "off", "--no-color")
    run = subprocess.run(
        [sys.executable, "-c", main, "run", f"{open_url}/openapi.json", *options],
        cwd=tmp_path,
        env={
            **os.environ,
            "PYTHONPATH": str(Path(__file__).parent),
            "SCHEMATHESIS_HOOKS": "described",
        },
        capture_output=True,
        text=True,
        timeout=4 * PATIENCE_S,
    )
    assert run.returncode == 0, run.stdout + run.stderr
