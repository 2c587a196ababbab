"""Decides when the maintenance thread runs a checkpoint, which copies the commits in SQLite's
write-ahead log (WAL) into the database file.

A checkpoint blocks writers, so it normally waits for a quiet moment: no commit since the previous
check. Under load, it runs only once the WAL is large.
"""

from __future__ import annotations

from mqlite.engine.steps import TransactionPlan
from mqlite.stores.sqlite.maintenance.checkpoints import Checkpointer
from mqlite.stores.sqlite.maintenance.wal_file import sync_wal
from mqlite.stores.sqlite.processes.shared_memory import CHECKPOINT_COUNT, SharedMemoryState
from mqlite.stores.sqlite.write.wal_tracker import WalTracker


class CheckpointSchedule:
    """Compares the counts of commits from one periodic check to the next."""

    def __init__(
        self, checkpointer: Checkpointer, wal: WalTracker, shared_state: SharedMemoryState
    ) -> None:
        self._checkpointer = checkpointer
        self._wal = wal
        self._shared_state = shared_state
        self._commits_at_last_check = 0
        self._own_commits_at_last_check = 0
        self._checkpoints_at_last_commit = 0
        """How many complete checkpoints all processes had run when a check last saw a commit."""

    def checkpoint_if_due(self) -> TransactionPlan[None]:
        """Runs one check. It is a generator only because the maintenance scheduler expects one."""
        commits = self._wal.commit_count  # also counts the commits of other connections
        own_commits = self._wal.own_commit_count
        is_quiet = commits == self._commits_at_last_check
        # One commit still counts as idle, because it might be only a worker's heartbeat.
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
        """Records that nothing is left to copy, if any process has completed a checkpoint since the
        last commit."""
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
            # Sync the WAL to disk instead, which needs no lock. The commits are then as durable as
            # after a checkpoint, so record them as handled.
            sync_wal(self._checkpointer.wal_path)
            self._wal.commit_count_at_checkpoint = commits
        elif is_quiet or self._checkpointer.is_checkpoint_urgent():
            if only_others_write:
                # Do not take the write lock. If another connection reads and then writes in one
                # transaction while we hold that lock, SQLite fails its write without waiting.
                self._checkpointer.checkpoint_beside_other_writers(may_block_them=not is_quiet)
            else:
                self._checkpointer.checkpoint()
