"""Defines every operation of a queue once, for sync and async callers, with or without a broker.

An operation has a request struct, which is also its JSON form for a broker. It also has a function
with the public signature, docstring and argument checks. `mqlite.requests.base` turns these
functions into methods of `MQ` and `AsyncMQ`. `mqlite.embedded` and `mqlite.client` run the
requests.

`Request[T]` has a result of the type `T`. A function that needs a result, or several requests, is a
generator: it yields each request, and is sent that request's result. If it yields `READ_CLOCK`
instead, it is sent the current time in epoch milliseconds.
"""
