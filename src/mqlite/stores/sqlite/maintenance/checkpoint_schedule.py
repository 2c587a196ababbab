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
    """Compares the commit counts from one tick to the next, to decide when to checkpoint."""

    def __init__(
        self, checkpointer: Checkpointer, wal: WalTracker, shared_state: SharedMemoryState
    ) -> None:
        self._checkpointer = checkpointer
        self._wal = wal
        self._shared_state = shared_state
        self._commits_at_last_tick = 0
        self._own_commits_at_last_tick = 0
        self._checkpoints_at_last_commit = 0
        """All processes share a counter of finished checkpoints. This is the counter's value when
        a tick last found a new commit."""

    def checkpoint_if_due(self) -> TransactionPlan[None]:
        """Runs one tick, which starts a checkpoint if necessary.

        The method yields nothing. It is a generator because every maintenance task must be one.
        """
        commits = self._wal.commit_count  # also counts the commits of other connections
        others_are_main_writers = self._track_main_writers(commits)
        is_quiet = commits == self._commits_at_last_tick
        self._commits_at_last_tick = commits

        self._notice_other_processes_checkpoints(commits, is_quiet=is_quiet)
        has_uncopied_commits = commits != self._wal.commit_count_at_checkpoint
        if has_uncopied_commits:
            self._handle_uncopied_commits(
                commits, is_quiet=is_quiet, others_are_main_writers=others_are_main_writers
            )
        yield from ()

    def _track_main_writers(self, commits: int) -> bool:
        """Returns True if this process has been idle since the previous tick, and other connections
        write to the database. Saves this process's commit count for the next tick."""
        own_commits = self._wal.own_commit_count
        # One commit still counts as idle, because even a worker without jobs commits heartbeats.
        this_process_is_idle = own_commits - self._own_commits_at_last_tick <= 1
        self._own_commits_at_last_tick = own_commits
        others_have_ever_committed = commits != own_commits
        return this_process_is_idle and others_have_ever_committed

    def _notice_other_processes_checkpoints(self, commits: int, *, is_quiet: bool) -> None:
        """Avoids repeating another process's checkpoint. If a checkpoint has finished since the
        last commit, this marks all commits as copied."""
        checkpoints = self._shared_state.numbers[CHECKPOINT_COUNT]
        if not is_quiet:
            self._checkpoints_at_last_commit = checkpoints
        elif checkpoints != self._checkpoints_at_last_commit:
            self._wal.commit_count_at_checkpoint = commits

    def _handle_uncopied_commits(
        self, commits: int, *, is_quiet: bool, others_are_main_writers: bool
    ) -> None:
        """Runs a checkpoint if the database is quiet or the WAL is large."""
        if is_quiet and self._checkpointer.would_block_others_for_long():
            # Busy threads in this process would slow a checkpoint down, while other processes wait.
            # Flush the WAL to disk instead, which blocks no writer and makes the commits just as
            # durable. Then treat them as copied, so that the next tick does not flush again.
            sync_wal(self._checkpointer.wal_path)
            self._wal.commit_count_at_checkpoint = commits
        elif is_quiet or self._checkpointer.is_checkpoint_urgent():
            if others_are_main_writers:
                # Copy without blocking them, because SQLite fails a blocked write immediately if
                # its transaction has already read. But constant writes can outrun the copying, so
                # unless the database is quiet, allow blocking as a last resort.
                self._checkpointer.checkpoint_beside_other_writers(may_block_them=not is_quiet)
            else:
                self._checkpointer.checkpoint()
