"""The managed consumer: it receives messages, renews their leases, calls the application's handlers
and sends each outcome to the database.

- `frontend` has the API that applications call.
- `dispatcher` does the database work for any number of queues: receiving, renewing and settling.
- `execution` calls the handlers. `mqlite.supervisor` uses it to run them in child processes.

The other modules are shared by these three. Start with `state`, which has the objects that they
pass to each other, and `outcomes`, which has what a handler can return.

The modules use these terms:

- A *handler* is the application's function that processes messages. One call of it is an *attempt*.
- The *dispatcher* receives (*claims*) messages, which *leases* them: it locks them for a limited
  time. An *executor* calls the handlers. The dispatcher then *settles* each message: it sends the
  handler's *outcome*, such as `Complete`, to the database. A handler may also settle its message
  itself, for example with `message.complete()`.
- A `Claim` is one leased message. A `Batch` has the claims for one attempt: just one, unless the
  handler takes a list.
- A *lane* (`QueueLane`) has the settings and counters of one queue in one process. A *group*
  (`LaneGroup`) has the lanes and the executor of one process, so `--processes N` makes N groups.
- A *slot* is room for one running or waiting batch. The dispatcher receives only for free slots.
- If handlers run in child processes, the dispatcher runs in their parent, the *supervisor*.
- `mq` is a *handle* on a database, or a client of a *broker* (an mqlite server).
"""
