"""The SQLite store: one file or memory, one writer, group commit.

- A commit appends *frames* (changed pages) to the write-ahead log (*WAL*). A *checkpoint* copies
  them into the database file, which then grows by the *pending growth*. Once all frames are copied,
  the WAL can be truncated, or the next writer *resets* it and writes from its start.
- A transaction's first read fixes its *snapshot*, the version of the data that it sees. If another
  connection commits after that read, SQLite no longer lets the transaction write.
- Consumers must be able to drain the queues on a full disk, but receiving and completing messages
  are writes too. So the *reserve*, a file next to the database, sets space aside. When a consumer
  finds the disk full, mqlite *releases* the reserve by deleting that file, and refuses *sends*
  (operations with a nonzero estimated size) until it has restored the reserve.
- An *outbox send* runs in the application's own transaction. The application commits without
  calling mqlite, so the send stores its effects as a row of `mqlite_effects`. Any process that has
  the database open can publish them after the commit, and a rollback discards them.
- Each process has a number, its *slot*, which indexes its entries in shared memory. After a commit,
  a process sends a *wake-up* to the processes that wait for it. Shared memory is limited, so
  channels are hashed into *buckets*, and each process has one flag for each bucket.
- The catalog version is a random value.

An event loop never waits for the disk or a lock. It runs only small reads itself, and leaves every
write to the writer thread.
"""

from mqlite.runtime.sqlite_support import require_sqlite3

require_sqlite3()

from mqlite.stores.sqlite.store import SqliteStore  # noqa: E402

__all__ = ["SqliteStore"]
