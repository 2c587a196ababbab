"""Stores run the engine's operations: one package for each database, and the code they share.

A *store* manages the connections and transactions of one database. The stores share these terms:

- An *operation*, such as sending a message, is a function that runs its SQL through a `Tx`.
  `Driver` implements that class, and each database's subclass of it is a *runner*. Several
  operations may share a transaction.
- An *effect* is an announcement that must wait for the commit. *Publishing* it wakes waiters,
  records when maintenance is due, or counts an event for the metrics.
- A *ticket* holds an operation, a deadline for its start, and a future. It waits in a *backlog*
  until a store's thread runs the operation and *delivers* the *outcome*: a result or an error.
- A *lease* reserves a message for one receiver for a limited time. A *claim* takes leases, and a
  *settlement*, such as completing the message, ends one. A *receipt* is a row that shows a retried
  settlement that its first attempt succeeded.
- *Maintenance* is background work, such as expiring leases. A *pass* does one kind of it, as a
  series of operations. That kind's *due time* says when it is next needed.
- mqlite *joins* a transaction that an application has opened on its own connection. A *follow-up*
  is a row that leaves work to maintenance, so that an application's transaction need not lock rows
  that other writers need.
- The *catalog* is the set of queues and topics. Each process keeps it in a *name cache*, to save
  queries. Every change gives the database a new *catalog version*, which reveals outdated caches.
- A *waiter* is a blocked thread or task. It waits on a *channel*, which is the id of a queue or of
  a *signal*: another event, such as the end of a job.
- An *interrupt* is an exception, such as KeyboardInterrupt, that a signal handler can raise almost
  anywhere in the main thread.

In SQL, `seq` is a message's sequence number, and `lock_token` identifies its lease. The messages of
a `fifo_group` are delivered in order. A *job* has a row in `mqlite_jobs`, and also a message while it
is waiting or running.
"""
