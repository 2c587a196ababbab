"""The pool that runs operations on a server ends all its threads when it closes."""

import threading
from time import monotonic

from mqlite.engine.operations import Operation
from mqlite.stores.thread_pool import OperationPool
from mqlite.stores.tickets import SyncTicket
from support.patience import PATIENCE_S, eventually


def new_ticket(name):
    return SyncTicket(Operation(name, lambda tx: None), monotonic() + PATIENCE_S)


def test_all_threads_end_if_the_last_ticket_is_withdrawn_during_the_close():
    waiting, has_run = new_ticket("waiting"), threading.Event()

    def run(operation, deadline, may_wait_long):
        has_run.set()
        if operation.name == "inline":
            pool.enqueue(waiting)
            eventually(lambda: pool._idle_thread_count == 2)
            assert not pool.close_and_wait(0)

    pool = OperationPool(run, base_threads=1, extra_settlement_threads=1)
    eventually(lambda: pool._idle_thread_count == 1)
    pool.enqueue(new_ticket("first"))  # It makes the pool start its second thread.
    eventually(lambda: has_run.is_set() and pool._idle_thread_count == 2)
    pool.run_or_enqueue(new_ticket("inline"))
    pool.withdraw(waiting)
    for thread in pool._threads:  # Another close would wake them.
        thread.join(PATIENCE_S)
        assert not thread.is_alive()
