"""Access keys: creating, listing and revoking them."""

from __future__ import annotations

from collections.abc import Iterable

from mqlite.durations import When
from mqlite.keys import (
    DEFAULT_KEY_PAGE,
    MAX_KEY_PAGE,
    CreatedKey,
    KeyPage,
    KeySort,
    Permission,
    expiry_ms,
    permission_list,
)
from mqlite.model import Int64
from mqlite.requests import checks
from mqlite.requests.base import READ_CLOCK, Asking, Request


class CreateKey(Request[CreatedKey]):
    id: str = ""
    name: str = ""
    permissions: list[str] = []
    expires_at_ms: Int64 = 0


class ListKeys(Request[KeyPage]):
    after_id: str = ""
    limit: Int64 = 0
    sort: str = ""


class RevokeKey(Request[None]):
    id: str = ""


def create_key(
    id: str,
    *,
    name: str,
    permissions: Iterable[Permission],
    expires_at: When | None = None,
) -> Asking[CreatedKey]:
    """Create a key with a public id from `generate_key_id`. Keep the id: after a lost response it
    shows whether there is a key to revoke.

    The returned token cannot be retrieved again. `manage` includes the other permissions. Raises
    KeyConflict if the id is taken.
    """
    created: CreatedKey = yield CreateKey(
        id=checks.text(id, "id"),
        name=checks.text(name, "name"),
        permissions=permission_list(permissions),
        expires_at_ms=expiry_ms(expires_at, (yield READ_CLOCK)),
    )
    return created


def list_keys(
    *, after_id: str = "", limit: int = DEFAULT_KEY_PAGE, sort: KeySort = "id_asc"
) -> Request[KeyPage]:
    """Up to 1000 keys, including expired and revoked ones, without secrets.

    Sorted by id, or newest first (`created_desc`). `after_id` is the previous page's
    `next_after_id`, with the same `sort`; with `created_desc` it must be an existing key's id.
    Raises InvalidArgument.
    """
    return ListKeys(
        after_id=checks.text(after_id, "after_id"),
        limit=checks.integer(limit, "limit", 1, MAX_KEY_PAGE),
        sort=checks.text(sort, "sort"),
    )


def revoke_key(id: str) -> Request[None]:
    """Revoke a key permanently, from the next request on. Idempotent. Raises NotFound."""
    return RevokeKey(id=checks.text(id, "id"))
