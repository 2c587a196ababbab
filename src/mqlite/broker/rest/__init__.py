"""The REST API `/v1`, which is compatible with the queue server BlockQueue. It serves the same
database as mqlite's own API."""
