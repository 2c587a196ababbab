"""The rights of an access key for named queues, which both clients and the engine validate."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from mqlite.errors import InvalidArgument


class NamedQueues(NamedTuple):
    """The names and prefixes on which a key may use each permission that it has."""

    send: tuple[str, ...]
    listen: tuple[str, ...]

    @property
    def permissions(self) -> list[str]:
        return [name for name, queues in self._asdict().items() if queues]

    @property
    def union(self) -> tuple[str, ...]:
        return (*dict.fromkeys(self.send + self.listen),)

    @classmethod
    def of_request(
        cls,
        permissions: Sequence[str],
        queues: Sequence[str] | None,
        send_queues: Sequence[str] | None,
        listen_queues: Sequence[str] | None,
    ) -> NamedQueues | None:
        """Returns None unless a new key has a list for each permission. It may then also have the
        `permissions` and `queues` that a listing reports for those. Raises InvalidArgument."""
        if send_queues is None and listen_queues is None:
            return None
        named = cls(*((*dict.fromkeys(each or ()),) for each in (send_queues, listen_queues)))
        if not named.union:
            raise InvalidArgument("send_queues and listen_queues must not both be empty")
        has_other_queues = queues is not None and {*queues} != {*named.union}
        if has_other_queues or (permissions and {*permissions} != {*named.permissions}):
            raise InvalidArgument(
                "send_queues and listen_queues replace permissions and queues, so leave those out"
            )
        return named
