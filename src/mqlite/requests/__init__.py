"""Defines every operation of a queue, once for all kinds of handle.

An operation has a request struct, which is also its JSON form for a broker, and a function with the
public signature, docstring and argument checks. `mqlite.requests.base` turns these functions into
methods. `mqlite.embedded` and `mqlite.client` run the requests.
"""
