"""The formats of mqlite's HTTP API, `mqlite.v1`, which brokers and clients share.

`contract` is the table of operations, and `responses` has their response bodies. The requests are
the structs of `mqlite.requests`. Times are epoch milliseconds, and durations are milliseconds.
"""
