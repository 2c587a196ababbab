"""The store on a remote libSQL database, hosted by Turso or on the user's own server.

sqld is libSQL's server program, Hrana is its HTTP protocol, and a *stream* is a session on the
server. The catalog version is a random string. Processes poll the database for each other's
signals.

A store marks its lease tokens, so that it can end those leases when it closes.
"""

from mqlite.runtime.sqlite_support import require_sqlite3

require_sqlite3()
