"""The in-process queue: the engine on a store, without a server.

`mqlite.stores` explains operations, leases, claims, settlements, waiters and channels. This package
adds these terms:

- A *handle* is the object on which users call `send`, `receive` and so on. Each of these inherited
  methods builds a *request* and passes it to `do`. Transactions and outboxes work the same way.
- A *plan* is a generator for work that takes several transactions. It yields operations, pauses,
  and slow functions (`BlockingCall`) to run outside any transaction, and gets their results back.
- A *long poll* is a request that waits until something happens or its time is up.
- A message is *sent* to a queue or *published* to a topic. Its *routes* list the topic's
  subscriptions whose filters accept it.
"""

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
