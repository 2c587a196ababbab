"""Lets code that a handler calls see the handler's messages."""

from __future__ import annotations

from collections.abc import Sequence
from contextvars import ContextVar
from typing import Final

from mqlite.api.messages import BaseMessage

current_messages: Final[ContextVar[Sequence[BaseMessage]]] = ContextVar(
    "mqlite messages", default=()
)
