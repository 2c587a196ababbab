"""The settings with which Celery has declared a queue, converted from AMQP's arguments.

Each connection keeps its declarations, so that it can recreate a queue that has been deleted.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from celery.exceptions import ImproperlyConfigured

from mqlite.types.queues import QueueConfig
from mqlite.wire.celery import ExchangeBinding

_SUPPORTED_ARGUMENTS: Final = (
    "x-expires",
    "x-message-ttl",
    "x-max-priority",
    "x-queue-type",
    "x-queue-mode",
)
"""The supported queue arguments. The last three are accepted but have no effect."""


@dataclass(eq=False)
class QueueDeclaration:
    name: str
    """The queue's name in the database."""
    lease_ms: int
    """How long a received message stays locked unless its lease is renewed."""
    ttl_ms: int = 0
    """How long a message may wait in the queue (`x-message-ttl`); 0 means no limit."""
    expires_ms: int = 0
    """How long the queue may be unused before it is deleted (`x-expires`); 0 if not given."""
    exclusive: bool = False
    """Whether the queue belongs to one consumer, and is deleted as soon as that consumer stops."""
    auto_delete: bool = False
    """Whether the queue is deleted some time after its consumers have stopped."""
    bindings: set[ExchangeBinding] = field(default_factory=set)

    @classmethod
    def from_amqp_arguments(
        cls,
        name: str,
        lease_ms: int | None,
        arguments: Mapping[str, Any],
        *,
        exclusive: bool = False,
        auto_delete: bool = False,
    ) -> QueueDeclaration:
        """Builds a declaration from AMQP queue arguments. Raises ImproperlyConfigured for an
        unsupported one."""
        if unknown := sorted(arguments.keys() - _SUPPORTED_ARGUMENTS):
            raise ImproperlyConfigured(
                f"queue {name!r}: mqlite does not support the argument {unknown[0]!r};"
                f" it accepts {', '.join(_SUPPORTED_ARGUMENTS)}"
            )
        ttl = arguments.get("x-message-ttl")
        return cls(
            name,
            lease_ms or QueueConfig().lock_duration_ms,
            ttl_ms=0 if ttl is None else max(int(ttl), 1),
            expires_ms=int(arguments.get("x-expires") or 0),
            exclusive=exclusive,
            auto_delete=auto_delete,
        )

    @property
    def expiry_starts_at_declaration(self) -> bool:
        """Whether the queue is deleted even if it is never used. In contrast, a queue that is only
        `auto_delete` stays until it has had a consumer, or has been bound to a fanout exchange."""
        return self.exclusive or self.expires_ms > 0

    @property
    def is_temporary(self) -> bool:
        """Whether the queue is deleted once it is no longer in use."""
        return self.expiry_starts_at_declaration or self.auto_delete
