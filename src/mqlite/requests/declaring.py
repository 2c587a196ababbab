"""Requests that store what a program's code declares, and compare it with the database."""

from __future__ import annotations

from typing import Final

from mqlite.requests.base import Request
from mqlite.types.declarations import DeclarationState, Declared

MAX_DECLARATIONS: Final = 100


class StoreDeclarations(Request[list[str]]):
    """Applies declarations other than subscriptions, and returns warnings."""

    declarations: list[Declared] = []
    periodic_tasks: list[str] = []


class StoreDeclarationsWithKey(StoreDeclarations, kw_only=True):
    """A `StoreDeclarations` by a client without `manage`. Only the broker creates it."""

    denied: frozenset[str]


class CompareDeclarations(Request[list[DeclarationState]]):
    """Compares the declarations of these names with the database."""

    names: list[str] = []
