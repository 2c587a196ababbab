"""Decides when the maintenance thread runs a checkpoint, which copies the commits in SQLite's
write-ahead log (WAL) into the database file.

The maintenance thread calls `checkpoint_if_due` periodically. Each such call is a *tick*. The
database is *quiet* if no connection has committed since the previous tick.

A checkpoint normally blocks all writers, so it is postponed until the database is quiet. If the
commits never pause, a checkpoint runs anyway once the WAL has grown large.
"""

from __future__ import annotations

from mqlite.engine.steps import TransactionPlan
from mqlite.stores.sqlite.maintenance.checkpoints import Checkpointer
from mqlite.stores.sqlite.maintenance.wal_file import sync_wal
from mqlite.stores.sqlite.processes.shared_memory import CHECKPOINT_COUNT, SharedMemoryState
from mqlite.stores.sqlite.write.wal_tracker import WalTracker


class CheckpointSchedule:
    """Detects a quiet database by comparing the number of commits from one tick to the next."""

    def __init__(
        self, checkpointer: Checkpointer, wal: WalTracker, shared_state: SharedMemoryState
    ) -> None:
        self._checkpointer = checkpointer
        self._wal = wal
        self._shared_state = shared_state
        self._commits_at_last_check = 0
        self._own_commits_at_last_check = 0
        self._checkpoints_at_last_commit = 0
        """The value of `CHECKPOINT_COUNT` at the last tick that found a new commit. That counter is
        in shared memory, so it includes the checkpoints of other processes."""

    def checkpoint_if_due(self) -> TransactionPlan[None]:
        """Runs one tick, which starts a checkpoint if necessary.

        The method yields nothing. It is a generator because every maintenance task must be one.
        """
        commits = self._wal.commit_count  # also counts the commits of other connections
        own_commits = self._wal.own_commit_count
        is_quiet = commits == self._commits_at_last_check
        # A worker without jobs still commits an occasional heartbeat. So this process counts as
        # idle if it has committed at most once since the previous tick.
        this_process_is_idle = own_commits - self._own_commits_at_last_check <= 1
        others_have_written = commits != own_commits
        only_others_write = this_process_is_idle and others_have_written
        self._commits_at_last_check = commits
        self._own_commits_at_last_check = own_commits

        self._notice_other_processes_checkpoints(commits, is_quiet=is_quiet)
        if commits != self._wal.commit_count_at_checkpoint:
            self._handle_uncopied_commits(
                commits, is_quiet=is_quiet, only_others_write=only_others_write
            )
        yield from ()

    def _notice_other_processes_checkpoints(self, commits: int, *, is_quiet: bool) -> None:
        """Avoids repeating another process's checkpoint. If any process has finished a checkpoint
        since the last commit, this method records that all commits have been copied."""
        checkpoints = self._shared_state.numbers[CHECKPOINT_COUNT]
        if not is_quiet:
            self._checkpoints_at_last_commit = checkpoints
        elif checkpoints != self._checkpoints_at_last_commit:
            self._wal.commit_count_at_checkpoint = commits

    def _handle_uncopied_commits(
        self, commits: int, *, is_quiet: bool, only_others_write: bool
    ) -> None:
        """Runs a checkpoint if the database is quiet or the WAL is large."""
        if is_quiet and self._checkpointer.would_block_others_for_long():
            # The threads of this process compete for the GIL, so a checkpoint would be slow and
            # would keep other processes from writing. Flush the WAL to disk instead, which needs no
            # lock. The commits are then as durable as after a checkpoint, so treat them as copied.
            sync_wal(self._checkpointer.wal_path)
            self._wal.commit_count_at_checkpoint = commits
        elif is_quiet or self._checkpointer.is_checkpoint_urgent():
            if only_others_write:
                # Avoid the write lock, because holding it can make other connections fail: if their
                # transaction has already read, SQLite refuses its write instead of waiting.
                # `may_block_them` allows the lock as a last resort, if the WAL becomes very large.
                self._checkpointer.checkpoint_beside_other_writers(may_block_them=not is_quiet)
            else:
                self._checkpointer.checkpoint()
