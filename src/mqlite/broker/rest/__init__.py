"""The REST API `/v1`, which is compatible with the queue server BlockQueue. It serves the same
database as mqlite's own API.

`mqlite.wire.blockqueue` explains the API's terms. `@endpoint(method, path, required_permission,
...)` adds a handler.
"""
