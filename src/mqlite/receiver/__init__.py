"""The managed consumer: it receives messages, renews their leases, calls the application's handlers
and sends each outcome to the database.

- `frontend` has the API that applications call.
- `dispatcher` does the database work for any number of queues: receiving, renewing and settling.
- `execution` calls the handlers. `mqlite.supervisor` uses it to run them in child processes.

The other modules are shared by these three. Start with `state`, which has the objects that they
pass to each other, and `outcomes`, which has what a handler can return.
"""
