"""The in-process queue: the engine on a store, without a server."""

from mqlite.embedded.handles import AsyncEmbedded, Embedded, open_async, open_queue as open
from mqlite.embedded.joined import AsyncJoined, AsyncOutbox, Joined, Outbox, outbox
from mqlite.embedded.transaction import AsyncTransaction, Transaction
from mqlite.stores.factory import configure

__all__ = [
    "AsyncEmbedded",
    "AsyncJoined",
    "AsyncOutbox",
    "AsyncTransaction",
    "Embedded",
    "Joined",
    "Outbox",
    "Transaction",
    "configure",
    "open",
    "open_async",
    "outbox",
]
