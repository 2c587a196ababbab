"""Access keys: what they are, and the operations on them.

A key lets a client of a broker send, listen or manage. Its secret is the *token*, which
exists in clear only in the answer of its creation; its *id* is public.
"""

from __future__ import annotations

from typing import Any, Final, Literal, get_args

import msgspec

from mqlite.runtime.lazy_imports import secrets

Permission = Literal["send", "listen", "manage"]
KeySort = Literal["id_asc", "created_desc"]

PERMISSIONS: Final[tuple[Permission, ...]] = get_args(Permission)
KEY_SORTS: Final[tuple[KeySort, ...]] = get_args(KeySort)

MAX_KEY_NAME_BYTES: Final = 128
DEFAULT_KEY_PAGE: Final = 100
MAX_KEY_PAGE: Final = 1000


class AccessKey(msgspec.Struct, kw_only=True, frozen=True):
    """An access key, without its secret. `expires_at_ms` is 0 if it never expires, and
    `revoked_at_ms` is 0 if it is not revoked."""

    id: str
    name: str
    permissions: tuple[Permission, ...]
    created_at_ms: int
    expires_at_ms: int = 0
    revoked_at_ms: int = 0


class CreatedKey(msgspec.Struct, frozen=True):
    """A new key and its token, which cannot be retrieved again."""

    key: AccessKey
    token: str

    def __repr__(self) -> str:
        """Never the token."""
        return f"<CreatedKey {self.key.id} token=(hidden)>"

    def __rich_repr__(self) -> list[tuple[str, Any]]:
        """Nor here, where msgspec's own would show it."""
        return [("key", self.key)]


class KeyPage(msgspec.Struct, frozen=True, omit_defaults=True):
    """A page of keys. `next_after_id` starts the next page, and is empty on the last."""

    keys: list[AccessKey]
    next_after_id: str = ""


def generate_key_id() -> str:
    """A new public id of a key: 128 random bits, as 32 lower-case hexadecimal characters."""
    return secrets.token_hex(16)


def generate_token() -> str:
    """A new secret: 256 random bits, as `mqk_` and 64 lower-case hexadecimal characters."""
    return f"mqk_{secrets.token_hex(32)}"
