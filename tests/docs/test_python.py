"""docs/python.md and the docstrings that it refers to, against the package: its operations, attributes and errors."""

from __future__ import annotations

import re

import pytest

import mqlite
from mqlite import errors
from mqlite.embedded import Embedded
from mqlite.embedded.open_options import OpenOptions
from mqlite.types.messages import PeekedMessage
from mqlite.types.queues import QueueSettings

from . import pages

PAGE = "docs/python.md"
MESSAGE_FIELDS = pages.section(PAGE, "Receiving") + pages.section("docs/http.md", "Messages")


def public(kind: type) -> list[str]:
    return [name for name in dir(kind) if not name.startswith("_") and name != "core"]


@pytest.mark.parametrize("name", public(Embedded))
def test_every_operation_is_named(name: str) -> None:
    assert re.search(rf"\b{name}\(|`mq\.{name}`", pages.text(PAGE))


@pytest.mark.parametrize("name", public(mqlite.Message))
def test_every_attribute_of_a_message_is_named(name: str) -> None:
    part = MESSAGE_FIELDS + pages.section(PAGE, "Settling")
    assert name == "mq" or re.search(rf"`{name}\b", part)


def test_every_field_of_a_peeked_message_is_named() -> None:
    named = set(re.findall(r"`(\w+)[`(]", MESSAGE_FIELDS))
    assert set(PeekedMessage.__struct_fields__) <= named


def test_every_setting_is_named() -> None:
    named = pages.quoted(pages.section(PAGE, "Queues and topics"))
    assert set(QueueSettings.__annotations__) <= set(named)


def test_the_reference_describes_every_option() -> None:
    heads = re.findall(r"^ *- (`.*?`):", mqlite.open.__doc__ or "", re.MULTILINE)
    assert sorted(pages.quoted(" ".join(heads))) == sorted(OpenOptions.__annotations__)


def test_the_reference_describes_every_error_and_no_other() -> None:
    named = re.findall(r"autoexception:: mqlite\.(\w+)", pages.text("docs/api/errors.md"))
    kinds = [kind for kind in vars(errors).values() if isinstance(kind, type)]
    raised = {kind.__name__ for kind in kinds if issubclass(kind, errors.MqliteError)}
    assert set(named) == raised
    assert all(getattr(mqlite, name).__doc__ for name in raised)
