"""The broker, which serves a queue over HTTP. `mqlite.broker.serve` has the ways to start it.

It serves two APIs: mqlite's own (`rpc.py`) and `/v1` (`rest/`). These terms recur:

- The *budget* bounds memory, by limiting the requests and responses in progress.
- A *settlement* is a request that ends or renews the lease of a received message.
- A *long poll* is a request that waits, for example until a message arrives.
- On the *fast path*, the built-in server handles a request with callbacks, which saves the cost of
  an asyncio task.
"""
