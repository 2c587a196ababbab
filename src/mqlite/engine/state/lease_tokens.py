"""Creates lease tokens, which prove that a consumer has claimed a message.

If the consumer has opened the database directly, its token begins with a prefix and a mark that
identifies its process. The lease can then be reclaimed as soon as that process dies.
"""

from __future__ import annotations

from typing import Final

from mqlite.runtime.random_pool import RandomPool

IN_PROCESS_TOKEN_PREFIX: Final = "own-"
_new_random_token: Final = RandomPool(32)


def new_lease_token(process_mark: str | None) -> str:
    """Returns the token of a new lease. `process_mark` is None for a broker's remote client, whose
    lease outlives this process. All tokens have the same length."""
    token = _new_random_token()
    if process_mark is None:
        return token
    return f"{IN_PROCESS_TOKEN_PREFIX}{process_mark}{token}"[: len(token)]
