"""Access keys as the tests of the broker use them."""

from __future__ import annotations

from http.client import HTTPMessage
from typing import Any, Final

import mqlite
from broker.support import TOKEN, Api
from mqlite.clock import ManualClock
from mqlite.embedded import Embedded
from mqlite.types.keys import CreatedKey, Permission, generate_token

MONITOR: Final = "mqk_monitor"
QUEUE: Final = "/mqlite.v1.QueueService/"
ADMIN: Final = "/mqlite.v1.AdminService/"
AUTH: Final = "/mqlite.v1.AuthService/"

HOLDERS: Final = {
    "send": {"send key", "send and listen key", "manage key", "administrator"},
    "listen": {"listen key", "send and listen key", "manage key", "administrator"},
    "manage": {"manage key", "administrator"},
    "observe": {"manage key", "administrator", "monitor"},
}
NOBODY: Final = (
    "no token",
    "an empty header",
    "a wrong token",
    "an unknown key",
    "a bare token",
    "another scheme",
    "the scheme in lower case",
    "a key in upper case",
    "a longer key",
    "a shorter key",
    "two headers",
    "an expired key",
    "a revoked key",
    "an expired manage key",
    "a revoked manage key",
)
KNOWN: Final = (
    "send key",
    "listen key",
    "send and listen key",
    "manage key",
    "administrator",
    "monitor",
)


def create(mq: Embedded, *permissions: Permission, **given: Any) -> CreatedKey:
    return mq.create_key(mqlite.generate_key_id(), name="k", permissions=permissions, **given)


def status(url: str, token: str, path: str = f"{QUEUE}Stats") -> int:
    return Api(url, token).request("POST", path, b'{"queue": "q"}').status


def credentials(mq: Embedded, clock: ManualClock) -> dict[str, HTTPMessage]:
    """The headers of each kind of credential."""

    def lines(*values: str) -> HTTPMessage:
        headers = HTTPMessage()
        for value in values:
            headers.add_header("Authorization", value)
        return headers

    expired = [create(mq, *them, expires_at="1s") for them in (("send", "listen"), ("manage",))]
    clock.advance(1000)
    revoked = [create(mq, *them) for them in (("send", "listen"), ("manage",))]
    for made in revoked:
        mq.revoke_key(made.key.id)
    send, listen = create(mq, "send").token, create(mq, "listen").token
    both, manage = create(mq, "send", "listen").token, create(mq, "manage").token
    return {
        "no token": lines(),
        "an empty header": lines(""),
        "a wrong token": lines("Bearer mqk_wrong"),
        "an unknown key": lines(f"Bearer {generate_token()}"),
        "a bare token": lines(manage),
        "another scheme": lines(f"Basic {manage}"),
        "the scheme in lower case": lines(f"bearer {manage}"),
        "a key in upper case": lines(f"Bearer mqk_{manage[4:].upper()}"),
        "a longer key": lines(f"Bearer {manage}0"),
        "a shorter key": lines(f"Bearer {manage[:-1]}"),
        "two headers": lines(f"Bearer {manage}", f"Bearer {manage}"),
        "an expired key": lines(f"Bearer {expired[0].token}"),
        "an expired manage key": lines(f"Bearer {expired[1].token}"),
        "a revoked key": lines(f"Bearer {revoked[0].token}"),
        "a revoked manage key": lines(f"Bearer {revoked[1].token}"),
        "send key": lines(f"Bearer {send}"),
        "listen key": lines(f"Bearer {listen}"),
        "send and listen key": lines(f"Bearer {both}"),
        "manage key": lines(f"Bearer {manage}"),
        "administrator": lines(f"Bearer {TOKEN}"),
        "monitor": lines(f"Bearer {MONITOR}"),
    }
