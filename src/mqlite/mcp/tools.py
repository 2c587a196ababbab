"""The tools: the request and the arguments of each, and what an agent has to know to use it.

Selected operations of the broker, one to one. Few, and with few arguments, on purpose:
the more a tool can do, the more ways there are to misuse it.
"""

from __future__ import annotations

from typing import Final

from mqlite.jobs import JOB_STATES
from mqlite.keys import KEY_SORTS, PERMISSIONS
from mqlite.mcp.forwarding import (
    INTEGER,
    SWITCH,
    TEXT,
    Hints,
    array_of,
    bounded,
    create_missing,
    create_named_key,
    one_job,
    one_message,
    one_of,
    tool,
    with_reason,
    with_result,
    with_uncounted,
)
from mqlite.model import STATES
from mqlite.requests import (
    activity,
    bulk,
    deadletters,
    jobs,
    keys,
    queues,
    receiving,
    reports,
    sending,
    settling,
)

INSTRUCTIONS: Final = (
    "mqlite is a durable message queue. Messages are delivered at least once, so the "
    "same one may\n"
    "arrive again.\n"
    "\n"
    "`receive` locks a message for you and returns its `seq_number` and `lock_token`. "
    "Work on it,\n"
    "then settle it with that pair: `complete` (done, it is removed), `abandon` "
    "(deliver it again),\n"
    "`reject` (move it to the dead letters) or `defer` (set it aside). The lock ends "
    "at\n"
    "`locked_until_ms`; `renew` extends it before that. Bodies are returned in base64.\n"
    "\n"
    "`lock_lost` means that the lock has ended, and another consumer may have the "
    "message: stop\n"
    "working on it, do not settle or renew it with that token, and call `receive` "
    "again.\n"
    "\n"
    "A job is a message with a state and a result. `enqueue` returns its `id`, and "
    "`get_job` waits\n"
    "for its result. A received message with a `job_id` is a job: give `complete` its "
    "result.\n"
    "\n"
    "A long result is shortened: its `omitted` says what is missing, and how to get it.\n"
    "\n"
    "A tool that fails returns `error:`, a code and a description. After `unavailable` "
    "nothing was\n"
    "done, and the call can be retried. After `outcome_unknown` it may have been done: "
    "check with\n"
    "`peek`, `stats`, `list_jobs` or `list_keys` before you retry. Only the operator "
    "can fix\n"
    "`unauthenticated` and `permission_denied`; retrying does not help.\n"
)

_REPEATS: Final = Hints(repeats=True)
_REMOVES: Final = Hints(destroys=True, repeats=True)

_WHOLE: Final = ("full",)
_PAGED: Final = ("offset", "full")

_QUEUE: Final = {"queue": "Name of the queue, or of a subscription."}
_LEASE: Final = {
    **_QUEUE,
    "seq_number": "The message's seq_number, as received.",
    "lock_token": "The message's lock_token, as received.",
}
_BODY: Final = {"body": "The content, as text, stored in UTF-8. At most 1 MiB."}
_GROUP: Final = {
    "group_id": (
        "Messages with the same group_id are delivered one at a time; group_fifo queues "
        "require one."
    )
}
_JOB_ID: Final = {"id": "The id of the job, or the job_id of its message."}
_JOB_FILTERS: Final = {
    "queue": "Only jobs of this queue.",
    "state": "Only jobs in this state.",
    "workflow": "The id of a job: only that one, and all that are linked to it by after.",
    "before_seq": "Only jobs with a lower seq_number.",
    "limit": "At most this many: 100 by default, up to 1000.",
}
_KEY_ID: Final = {"id": "Public id of the key: 32 lowercase hexadecimal characters."}

TOOLS: Final = (
    tool(
        reports.Observe,
        "Observe the whole broker: message counts of every queue, and since the broker started"
        " what was done, how long storage took, maintenance, filter failures and HTTP requests."
        " Look at collection.state first: unless it is available, counts are missing, not zero."
        " Needs a monitor or manage credential.",
        shown=("section", "offset", "full"),
    ),
    tool(
        reports.ListStats,
        "Count the messages of every queue by state, with those that have failed and will "
        "be retried (retrying), the age of the oldest, and what is paused. Start here; "
        "observe returns far more. Needs a monitor or manage credential.",
        shown=_PAGED,
    ),
    tool(
        queues.ListQueues,
        "List the queues and subscriptions with their settings.",
        shown=_PAGED,
    ),
    tool(
        queues.CreateQueue,
        "Create a queue with default settings: a lock of 30 seconds, a dead letter after 10"
        " deliveries, no time to live. A queue that exists keeps its settings and messages.",
        {"name": "Name of the queue: 1 to 255 bytes, no control characters."},
        hints=_REPEATS,
        run=create_missing,
    ),
    tool(
        sending.Send,
        "Send one message to a queue or topic. Returns its seq_number; 0 means that no "
        "subscription of the topic took it. Sending again creates a second message, unless "
        "the queue has a dedup window and both have the same message_id.",
        {
            "queue": "Name of the queue or topic.",
            **_BODY,
        },
        {
            "message_id": "Your id of the message, for duplicate detection.",
            **_GROUP,
        },
        request=one_message,
    ),
    tool(
        receiving.Receive,
        "Receive messages and lock them (peek-lock). Each has a body in base64, a seq_number and"
        " a lock_token to settle it with, and locked_until_ms, when the lock ends. Settle every"
        " message you receive: complete, abandon, reject or defer. One that is not settled in"
        " time is delivered again, and after too many deliveries becomes a dead letter. An empty"
        " list means that there was nothing to receive.",
        _QUEUE,
        {
            "max_messages": "At most this many: 1 (the default) to 256.",
            "wait_time_ms": "How long to wait for the first message, in milliseconds: 0 (the"
            " default) to 20000.",
        },
        shown=_WHOLE,
    ),
    tool(
        settling.Complete,
        "Settle a received message as done, which removes it permanently. Safe to retry. "
        "lock_lost means that the lock ended first: the message may be delivered again, to "
        "you or to another consumer.",
        _LEASE,
        {
            "result": "The result of its job, if it has a job_id: a string that holds JSON, such as"
            ' {"pages": 3}. At most 64 KiB by default.'
        },
        hints=_REMOVES,
        request=with_result,
    ),
    tool(
        settling.Abandon,
        "Give a received message back, to be delivered again. The delivery counts: after too"
        " many the message becomes a dead letter.",
        _LEASE,
        {
            "delay_ms": "Milliseconds before it is delivered again.",
            "error": "The error, which failures reports.",
        },
        hints=_REPEATS,
    ),
    tool(
        settling.Reject,
        "Move a received message to the dead letters, because delivering it again cannot help."
        " redrive brings dead letters back.",
        _LEASE,
        {"reason": "The reason, stored with the dead letter."},
        hints=_REPEATS,
        request=with_reason,
    ),
    tool(
        settling.Renew,
        "Extend the lock of a received message, to the queue's lock duration from now, so "
        "that it is not delivered to another consumer while you work on it. Call it well "
        "before locked_until_ms: a lock that has ended cannot be renewed.",
        _LEASE,
    ),
    tool(
        settling.Defer,
        "Set a received message aside: it is not delivered until receive_deferred requests "
        "its seq_number. Keep the number; peek with state deferred finds it again.",
        _LEASE,
        hints=_REPEATS,
    ),
    tool(
        receiving.ReceiveDeferred,
        "Receive and lock deferred messages by their numbers, with new lock tokens. Settle them"
        " like received ones. Numbers that are not deferred are skipped, and so are jobs that are"
        " blocked or limited.",
        {**_QUEUE, "seq_numbers": "The seq_numbers."},
        shown=_WHOLE,
    ),
    tool(
        receiving.Peek,
        "List messages without locking or changing them. They cannot be settled: receive "
        "them for that. A dead letter has dead_letter_reason and dead_letter_description; "
        "failures has more. If the response has next_from_seq, there may be more, even if "
        "it has no messages: call again with that as from_seq.",
        _QUEUE,
        {
            "state": "Only messages in this state.",
            "max": "At most this many: 32 by default, up to 1000.",
            "from_seq": "Begin at this seq_number.",
            "newest_first": "true: the newest first.",
            "expr": (
                "Only messages that match this filter, an expression such as subject == "
                '"order.paid" && body_json.total > 100.'
            ),
            "explain": "true: add hold, which says why a message is not being delivered, and last_error.",
            "failure_group": "Only the messages of this group of list_failure_groups.",
        },
        kinds={"state": one_of(STATES), "newest_first": SWITCH, "explain": SWITCH},
        shown=_WHOLE,
    ),
    tool(
        receiving.Failures,
        "List the failed deliveries of a message with their errors, newest first. Check it "
        "before you redrive a dead letter.",
        {**_QUEUE, "seq_number": "The message's seq_number, as received or peeked."},
        shown=_PAGED,
    ),
    tool(
        receiving.Stats,
        "Count the messages of a queue by state, with the age of the oldest that is active or"
        " locked.",
        _QUEUE,
    ),
    tool(
        deadletters.Redrive,
        "Make dead letters of a queue active again, oldest first. Use it after the cause "
        "of their failure is fixed. If the response has complete: false, call again to "
        "continue. Jobs that come after a redriven job are listed as still_canceled; retry_job "
        "restores them.",
        _QUEUE,
        {
            "max": "At most this many; by default all of them.",
            "seq_numbers": "Only the dead letters with these seq_numbers.",
        },
        kinds={"seq_numbers": array_of(INTEGER)},
    ),
    tool(
        deadletters.Purge,
        "Delete dead letters of a queue permanently, oldest first. Give max, or all: true. "
        "Inspect them first, with peek and state dead_lettered. If the response has "
        "complete: false, call again to continue.",
        _QUEUE,
        {
            "max": "At most this many: 1 or more.",
            "all": "true, instead of max: every dead letter of the queue.",
        },
        hints=Hints(destroys=True),
        request=bounded,
        kinds={"all": SWITCH},
    ),
    tool(
        jobs.Enqueue,
        "Send one message to a queue as a job, when you want its result, may cancel it, or "
        "it has to wait for other jobs. Returns the job with its id and state. With your "
        "own id the call is safe to retry; without one a retry creates a second job.",
        {**_QUEUE, **_BODY},
        {
            "id": (
                "Your id of the job; a UUID by default. If a job already has it, nothing is "
                "enqueued, and that job is returned."
            ),
            "subject": "A short label, which lists of jobs show.",
            **_GROUP,
            "delay_ms": "Milliseconds before it is due.",
            "unique": (
                "A key: while an unfinished job in the queue has this key, nothing is enqueued, "
                "and that job is returned with duplicate: true."
            ),
            "after": "Ids of jobs that have to be completed first. If one of them fails or is"
            " canceled, this job is canceled.",
        },
        request=one_job,
        kinds={"delay_ms": INTEGER, "after": array_of(TEXT)},
    ),
    tool(
        jobs.GetJob,
        "Return the state of a job, its arguments, progress and attempts, and its result or error; or "
        "wait until it finishes. It has finished when its state is completed, failed or "
        "canceled; otherwise call again to wait longer. A blocked job waits for its "
        "predecessors, a limited one for others with its limit_key. A finished job is kept "
        "for a day by default.",
        _JOB_ID,
        {
            "wait_time_ms": "How long to wait for its end, in milliseconds: 0 (the default) to"
            " 20000."
        },
        shown=_WHOLE,
    ),
    tool(
        jobs.ListJobs,
        "List jobs, the newest first, with their arguments but no results. After a full page there may be more:"
        " call it again with the seq_number of the last job as before_seq.",
        optional=_JOB_FILTERS,
        kinds={"state": one_of(JOB_STATES)},
        shown=_WHOLE,
    ),
    tool(
        jobs.FindJobs,
        "Search jobs by their arguments, task or error, the newest first. One call examines about"
        " 10,000 jobs. Unless next_before_seq is 0 there may be more, even if it found none: call it"
        " again with that as before_seq.",
        optional={
            "arguments": "Only if the arguments contain this text, in any case.",
            "task": "Only of this task (the subject).",
            "error": "Only if the error contains this text, in any case.",
            **_JOB_FILTERS,
        },
        kinds={"state": one_of(JOB_STATES)},
        shown=_WHOLE,
    ),
    tool(
        jobs.RetryJob,
        "Run a failed job again, and restore the dependent jobs that its failure has canceled. Use it"
        " after the cause is fixed. The response lists the ids that are restored, and those that are"
        " still_canceled, usually because of another failed job. Needs a manage credential.",
        _JOB_ID,
    ),
    tool(
        jobs.CancelJob,
        "Cancel a job permanently, even a running one, and every job that depends on it. "
        "Check the state in the response: a job that has already completed or failed keeps "
        "that state. Safe to retry.",
        _JOB_ID,
        {"reason": "The reason, stored as the error of the job."},
        hints=_REMOVES,
    ),
    tool(
        activity.ListWorkers,
        "List the workers: host, process, version, queues, capacity, memory, last heartbeat, and the"
        " jobs that each runs. A worker is dead after 30 seconds without a heartbeat.",
        shown=_PAGED,
    ),
    tool(
        activity.DrainWorker,
        "Tell a worker to finish its running jobs and exit. No tool starts it again. Needs a manage"
        " credential.",
        {"id": "The id of the worker, from list_workers."},
        hints=_REMOVES,
    ),
    tool(
        activity.ListAttempts,
        "List the attempts of a job or message, oldest first: worker, waiting and running time, error"
        " and traceback. Starts that did not count, such as released ones, are included. Give either"
        " id, or queue and seq_number.",
        optional={**_JOB_ID, **_QUEUE, "seq_number": "The seq_number of a message."},
        run=with_uncounted,
        shown=_PAGED,
    ),
    tool(
        activity.ListFailureGroups,
        "Group dead letters and retrying messages by task, exception type and location, the largest"
        " group first. Start here to find out what is failing: list_attempts shows the traceback of a"
        " group's seq_number, and bulk_step acts on its id.",
        optional={"queue": "Only of this queue.", "task": "Only of this task."},
        shown=_PAGED,
    ),
    tool(
        activity.ListTaskStats,
        "For each task: counts by state, and throughput, failure rate and percentiles of waiting and"
        " running time in a recent window.",
        optional={
            "queue": "Only of this queue.",
            "window_ms": "The window in milliseconds: an hour by default, up to 7 days.",
        },
        shown=_PAGED,
    ),
    tool(
        bulk.BulkStep,
        "Retry, cancel or delete all jobs and messages that match every given filter; at least one is"
        " required. One call changes up to 500 and returns their count. While the response has a"
        " cursor, call it again with the same arguments and that cursor. Count with dry_run first."
        " Needs a manage credential.",
        {
            "action": "retry: dead letters and those that wait for a retry. cancel: unfinished ones."
            " delete: all, permanently."
        },
        {
            "group": "The id of a group of list_failure_groups.",
            "queue": "Only of this queue.",
            "task": "Only of this task (the subject).",
            "error": "Only if the latest error contains this text.",
            "states": "Only in these states.",
            "dry_run": "true: only count.",
            "restore": "true, for retry: also restore the dependent jobs that the failures have"
            " canceled. Otherwise the response lists them as still_canceled.",
            "cursor": "From the previous response.",
        },
        hints=Hints(destroys=True),
        kinds={
            "action": one_of(("retry", "cancel", "delete")),
            "states": array_of(one_of(JOB_STATES)),
            "dry_run": SWITCH,
            "restore": SWITCH,
        },
    ),
    tool(
        keys.CreateKey,
        "Create an access key. Choose a random id first and keep it. The response holds "
        "the secret token, which is never shown again. Do not retry a call that failed "
        "with outcome_unknown: look for the id with list_keys, revoke it with revoke_key, "
        "and create another key under a new id. Needs a manage credential.",
        {
            **_KEY_ID,
            "name": "A label of 1 to 128 bytes; need not be unique.",
            "permissions": "send, listen, both, or manage, which includes both.",
        },
        {
            "expires_at_ms": "When it expires, in milliseconds since 1970 in UTC; 0 (the default)"
            " is never."
        },
        run=create_named_key,
        kinds={"permissions": array_of(one_of(PERMISSIONS))},
    ),
    tool(
        keys.ListKeys,
        "List access keys, including revoked and expired ones, without their tokens. "
        "next_after_id in the response is the after_id of the next page; the last page has "
        "none. Needs a manage credential.",
        optional={
            "after_id": "Continue after this id; keep the same sort.",
            "limit": "At most this many: 100 by default, up to 1000.",
            "sort": "id_asc (the default), or created_desc: the newest first.",
        },
        kinds={"sort": one_of(KEY_SORTS)},
    ),
    tool(
        keys.RevokeKey,
        "Revoke an access key by its id. That cannot be undone. Safe to retry. Needs a "
        "manage credential.",
        _KEY_ID,
        hints=_REMOVES,
    ),
)
