"""Decides when the maintenance thread runs a checkpoint.

The maintenance thread calls `checkpoint_if_due` periodically. Each such call is a *tick*. The
database is *quiet* if no connection has committed since the previous tick.

A checkpoint normally blocks all writers, so it is postponed until the database is quiet. If the
commits never pause, a checkpoint runs anyway once the WAL has grown large.

A checkpoint takes several flushes, and an idle process must cause none. So a process uses a quiet
moment only after it has itself committed more than leases and heartbeats.
"""

from __future__ import annotations

from mqlite.engine.operations import TransactionPlan
from mqlite.stores.sqlite.maintenance.checkpoints import Checkpointer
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
        """How many commits, by any connection, this process had noticed at the previous tick."""
        self._own_commits_at_last_tick = 0
        """How many of those commits mqlite made in this process."""
        self._data_commits_at_last_tick = 0
        """How many of this process's commits held more than operations that `may_be_lost`."""
        self._commits_worth_copying = 0
        """The count of all commits at the last tick that found a new commit of that kind."""
        self._checkpoints_at_last_commit = 0
        """How many checkpoints all processes had finished when a tick last found a new commit."""

    def checkpoint_if_due(self) -> TransactionPlan[None]:
        """Runs one tick, which starts a checkpoint if necessary.

        The method yields nothing. It is a generator because every maintenance task must be one.
        """
        commits = self._wal.commit_count
        own_commits = self._wal.own_commit_count
        is_quiet = commits == self._commits_at_last_tick
        only_others_write = self._only_others_write(commits, own_commits)
        self._commits_at_last_tick = commits
        self._own_commits_at_last_tick = own_commits
        data_commits = own_commits - self._wal.losable_commit_count
        if data_commits != self._data_commits_at_last_tick:
            self._data_commits_at_last_tick = data_commits
            self._commits_worth_copying = commits

        self._notice_other_processes_checkpoints(commits, is_quiet=is_quiet)
        has_uncopied_commits = commits != self._wal.commit_count_at_checkpoint
        if not has_uncopied_commits:
            return
        is_due = is_quiet and self._wal.commit_count_at_checkpoint < self._commits_worth_copying
        if is_due and self._checkpointer.would_block_others_for_long():
            self._flush_instead_of_checkpoint(commits)
        elif is_due or self._checkpointer.is_checkpoint_urgent():
            self._run_checkpoint(is_quiet=is_quiet, only_others_write=only_others_write)
        yield from ()

    def _only_others_write(self, commits: int, own_commits: int) -> bool:
        """Whether other connections write to the database, while this process is idle."""
        new_own_commits = own_commits - self._own_commits_at_last_tick
        # One commit still counts as idle, because even a worker without jobs commits heartbeats.
        this_process_is_idle = new_own_commits <= 1
        others_have_ever_committed = commits != own_commits
        return this_process_is_idle and others_have_ever_committed

    def _notice_other_processes_checkpoints(self, commits: int, *, is_quiet: bool) -> None:
        """Avoids repeating a checkpoint that another process has already run."""
        checkpoints = self._shared_state.numbers[CHECKPOINT_COUNT]
        if not is_quiet:
            self._checkpoints_at_last_commit = checkpoints
        elif checkpoints != self._checkpoints_at_last_commit:
            # A checkpoint has finished since the last commit, so mark all commits as copied.
            self._wal.commit_count_at_checkpoint = commits

    def _flush_instead_of_checkpoint(self, commits: int) -> None:
        """Flushes the WAL to disk, which makes the commits just as durable as a checkpoint does.

        This is for a process whose threads compete for the GIL. Its checkpoint would be slow, and
        would block the writes of other processes all that time. A flush blocks no writer.
        """
        self._checkpointer.flush_wal()
        self._wal.commit_count_at_checkpoint = commits  # so that the next tick does not flush again

    def _run_checkpoint(self, *, is_quiet: bool, only_others_write: bool) -> None:
        """Runs a checkpoint. If other connections do the writing, it tries not to block them.

        Blocking could make their writes fail: once a transaction has read something, SQLite does
        not let it wait for the write lock.
        """
        if only_others_write:
            # Constant writes can grow the WAL faster than it is copied. So while commits keep
            # arriving, allow blocking as a last resort.
            self._checkpointer.checkpoint_beside_other_writers(may_block_them=not is_quiet)
        else:
            self._checkpointer.checkpoint()
