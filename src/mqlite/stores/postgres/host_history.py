"""Remembers which of a URL's servers have worked, so that a new connection tries those first.

A dead server would otherwise cost every new connection a timeout.
"""

from __future__ import annotations

import math
import os
from collections.abc import Mapping
from time import monotonic
from typing import Any

from psycopg.conninfo import conninfo_attempts

from mqlite.errors import InvalidArgument

Address = tuple[str, str]
"""A server's IP address or socket directory, and its port."""


class HostHistory:
    def __init__(self) -> None:
        self.responded_at = 0.0
        self.found_busy_at = 0.0
        """When a server was last found running a slow statement, or at its connection limit."""
        self.held_back_at = 0.0
        """When a pooler that had accepted a login was last found holding back its statement, as a
        full pooler does. It is reset if the pooler then reports another cause."""
        self.refused_at = 0.0
        """When connecting last failed at once, or the other side ended a call's connection. Both
        happen while a server restarts."""
        self._last_working: Address | None = None
        self._silent_at: dict[Address, float] = {}

    @property
    def seen_at(self) -> float:
        """When a server last responded, or was found busy."""
        return max(self.responded_at, self.found_busy_at, self.held_back_at)

    def record_success(self, address: Address) -> None:
        self._last_working = address

    def record_silence(self, address: Address) -> None:
        self._silent_at[address] = monotonic()
        if address == self._last_working:
            self._last_working = None

    def went_silent_at(self, address: Address) -> float:
        return self._silent_at.get(address, -math.inf)

    def in_order(self, parameters: dict[str, Any]) -> dict[str, Any]:
        """Returns libpq's parameters with the last working server first, and those that have gone
        silent last. A host name can stand for several servers, so this resolves the names.
        Raises InvalidArgument for a malformed name, such as `a..b`."""
        try:
            attempts = conninfo_attempts(parameters)
        except UnicodeError:  # Python encodes a name before it looks the name up.
            raise InvalidArgument(
                "the database's host name is not valid: each part between its dots needs 1 to 63"
                " characters that a host name allows"
            ) from None
        by_address = {_address_of(each): each for each in attempts}
        addresses = sorted(
            by_address, key=lambda each: (each != self._last_working, self.went_silent_at(each))
        )
        ordered = dict(parameters)
        # If PGHOST has several addresses, libpq needs its name once for each.
        defaults = {"host": os.environ.get("PGHOST")} if len(addresses) > 1 else {}
        for name in ("host", "hostaddr", "port"):
            values = [
                str(by_address[each].get(name, defaults.get(name)) or "") for each in addresses
            ]
            if any(values):
                ordered[name] = ",".join(values)
        return ordered


def _address_of(attempt: Mapping[str, Any]) -> Address:
    port = attempt.get("port") or os.environ.get("PGPORT") or 5432
    return str(attempt.get("hostaddr") or attempt.get("host")), str(port)
