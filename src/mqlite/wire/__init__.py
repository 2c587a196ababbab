"""What travels between a broker and its clients: the mqlite.v1 contract.

`contract` is the table of its operations, `responses` has their response bodies; the requests are
those of `mqlite.requests`. Times are epoch milliseconds, durations milliseconds.
"""
