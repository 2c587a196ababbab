"""What each statement of the engine is allowed to touch.

`HOT` holds every access of a statement that runs for each message or in a sweep: the index and the
columns it seeks in it; `rowid` and `key` stand for the table itself. `walk` reads an index
from its start: only the first row where the statement ends with LIMIT 1, or a table of
queues; `sort` orders what was read. `COLD` holds the others, each with the reason why it need not be fast.
"""

from __future__ import annotations

from typing import Final

ROWID: Final = "rowid (rowid=?)"
_ALL_LOCKED: Final = ["walk mqlite_messages_locked", "sort"]
"""Looking at the locked messages of a queue reads those of all queues: an index that begins
with the queue would be paid for by every claim."""

_ACTIVE: Final = [
    "mqlite_messages_ready (queue_id=? AND priority=? AND sort_at=?)",
    "mqlite_messages_aside (queue_id=?)",
]
_JOB: Final = "mqlite_jobs_id (job_id=?)"
_VALUE: Final = "sqlite_autoindex_mqlite_values_1 (key=?)"
_ITEMS: Final = "sqlite_autoindex_mqlite_value_items_1 (key=? AND place>?)"
_RUN: Final = "sqlite_autoindex_mqlite_runs_1"
_TOPIC: Final = "sqlite_autoindex_mqlite_topics_1 (name=?)"

HOT: Final[dict[str, list[str]]] = {
    # What operators ask for
    "bulk_actions.SELECT_NEWEST": ["rowid (rowid>?)"],
    "bulk_actions.SELECT_THESE": ["rowid (rowid=?)"],
    "bulk_actions.SELECT_IN_WORKFLOW": ["rowid (rowid=?)", "mqlite_jobs_id (job_id=?)"],
    "bulk_actions.SELECT_LIVE": ["rowid (rowid=?)"],
    "bulk_actions.SELECT_QUEUES_FROM": ["rowid (rowid>?)"],
    "chunks.SELECT_HEAVY": [
        ROWID,
        "mqlite_failures_message (seq=?)",
        "key (job_id=?)",
        "mqlite_dependencies_after (after_id=?)",
    ],
    "failure_groups.SELECT_FAILING_QUEUES": [
        "walk mqlite_queues_name",
        "mqlite_messages_dead (queue_id=?)",
        "mqlite_messages_retrying (queue_id=?)",
    ],
    "failure_groups.SELECT_FAILING[dead_lettered]": [
        "mqlite_messages_dead (queue_id=? AND seq>?)",
        "rowid (rowid=?)",
        "mqlite_failures_message (seq=?)",
    ],
    "failure_groups.SELECT_FAILING[retrying]": [
        "mqlite_messages_retrying (queue_id=? AND seq>?)",
        "rowid (rowid=?)",
        "mqlite_failures_message (seq=?)",
    ],
    "timeline.SELECT_JOB": ["mqlite_jobs_id (job_id=?)"],
    "timeline.SELECT_JOB_OF_MESSAGE": ["rowid (rowid=?)"],
    "timeline.SELECT_MESSAGE": ["rowid (rowid=?)"],
    "timeline.SELECT_FAILURES": ["mqlite_failures_message (seq=?)"],
    "job_search.SELECT_LATEST[workflow]": [
        "mqlite_jobs_workflow (workflow=? AND rowid<?)",
        "mqlite_jobs_id (job_id=?)",
    ],
    "job_search.SELECT_LATEST[id]": [_JOB],
    "job_search.SELECT_LATEST[phase]": ["mqlite_jobs_phase (phase=? AND seq<?)"],
    "job_search.SELECT_LATEST[queue]": ["mqlite_jobs_queue (queue_name=? AND seq<?)"],
    "job_search.SELECT_LATEST[number]": ["rowid (rowid>? AND rowid<?)"],
    "job_search.SELECT_LOCKED": ["walk mqlite_messages_locked", "sort"],
    "job_search.SELECT_THESE": ["rowid (rowid=?)"],
    "browse.SELECT_EARLIEST[retrying]": ["mqlite_messages_retrying (queue_id=? AND seq>?)"],
    "browse.SELECT_LATEST[retrying]": ["mqlite_messages_retrying (queue_id=? AND seq<?)"],
    "browse.SELECT_FAILED": ["rowid (rowid=?)", "mqlite_failures_message (seq=?)"],
    "job_state.SELECT_SETTLED": ["mqlite_jobs_id (job_id=?)"],
    # Names
    "catalog.SELECT_QUEUE": ["mqlite_queues_name (name=?)", ROWID, _TOPIC],
    "catalog.SELECT_QUEUE_BY_ID": [ROWID, _TOPIC],
    "catalog.SELECT_TOPIC": [_TOPIC],
    "catalog.SELECT_SUBSCRIPTIONS_OF": ["sqlite_autoindex_mqlite_subscriptions_1 (topic=?)"],
    # Values
    "stored_values.SELECT_FOR_WRITE": [_VALUE],
    "stored_values.UPSERT": [],
    "stored_values.UPSERT_KEEPING_DATA": [],
    "stored_values.SELECT_SIZES": [_VALUE],
    "stored_values.SELECT_VALUES": [_VALUE],
    "stored_values.SELECT_EXPIRED": ["mqlite_values_expiry (expires_at<?)"],
    "stored_values.DELETE_VALUES": [_VALUE],
    "stored_values.DELETE_EXPIRED": [_VALUE],
    "stored_values.DELETE_ITEMS": ["mqlite_value_items_id (key=?)"],
    "stored_values.SELECT_PLACE": ["mqlite_value_items_id (key=? AND item_id=?)"],
    "stored_values.INSERT_ITEM": [],
    "stored_values.SELECT_ITEM_SIZES": [_ITEMS],
    "stored_values.SELECT_ITEMS": [_ITEMS],
    # Send
    "content.INTO_PAYLOADS": [],
    "dedup.SELECT_KNOWN": ["key (queue_id=? AND key=?)"],
    "dedup.SELECT_SEVERAL_KNOWN": ["key (queue_id=? AND key=?)"],
    "dedup.REMEMBER": [],
    "send.INTO_MESSAGES + OUTSIDE_LINES": [],
    "send.INTO_MESSAGES + IN_LINE": [],
    "send.INTO_MESSAGES + JOB_OUTSIDE_LINES": [],
    "send.INTO_MESSAGES + JOB_IN_LINE": [],
    "send.SELECT_CANCELABLE": [ROWID],
    # Publish
    "publishing.SELECT_KNOWN": [
        "mqlite_messages_id (message_id=?)",
        ROWID,
        "mqlite_finished_id (message_id=?)",
    ],
    "publishing.COUNT_CONFLICT": [ROWID],
    "publishing.INTO_PAYLOADS + PAYLOAD": [],
    # Claim
    "receive.CLAIM_ONE": [ROWID, "mqlite_messages_ready (queue_id=?)"],
    "receive.ANY_READY": ["mqlite_messages_ready (queue_id=?)"],
    "receive.CLAIM": [ROWID, "mqlite_messages_ready (queue_id=?)"],
    "receive.MEASURE": ["mqlite_messages_ready (queue_id=?)", ROWID],
    "receive.TAKE": [
        ROWID,
        "mqlite_messages_ready (queue_id=?)",
        "mqlite_messages_line (queue_id=? AND line=? AND seq>?)",
    ],
    "receive.LOCK": [ROWID],
    "undo_claims.SELECT_THERE": [ROWID],
    "receive.SELECT_DEFERRED": [
        "mqlite_messages_deferred (queue_id=? AND seq=? AND state=?)",
        ROWID,
    ],
    "receive_attempts.SELECT_ATTEMPT": ["key (queue_id=? AND attempt_id=?)"],
    "receive_attempts.SELECT_STILL_LOCKED": [ROWID],
    "receive_attempts.RECORD": [],
    "receive_attempts.REPEATED": ["key (queue_id=? AND attempt_id=?)"],
    "receive_attempts.FORGET": ["key (queue_id=? AND attempt_id=?)"],
    "restoring.RESTORE": [],
    "restoring.KEEP": [],
    # Access keys: once for every request that carries one
    "keys.SELECT_PRESENTED": ["key (digest=?)"],
    # Jobs
    "job_enqueueing.INSERT_JOB": [],
    "job_enqueueing.HOLD_EXPIRY": [ROWID],
    "job_enqueueing.FOLLOW": [_JOB],
    "job_enqueueing.JOIN_WORKFLOW": ["mqlite_jobs_workflow (workflow=?)"],
    "job_enqueueing.INSERT_DEPENDENCY": [],
    "job_enqueueing.SELECT_HOLDER": ["mqlite_jobs_unique (queue_id=? AND unique_key=?)"],
    "job_enqueueing.GIVE_UP_KEY": [ROWID],
    "job_enqueueing.SELECT_UNSTARTED": [ROWID],
    "job_enqueueing.PUT_OFF": [ROWID],
    "job_enqueueing.WAIT_FOR_TIME": [ROWID],
    "job_limits.DELETE_FREE": ["mqlite_slots_key (limit_key=? AND free_at<?)"],
    "job_limits.COUNT_TAKEN": ["mqlite_slots_key (limit_key=?)"],
    "job_limits.SELECT_NEXT": ["mqlite_jobs_limited (limit_key=? AND phase=?)"],
    "job_limits.LET_IN": [ROWID],
    "job_limits.OPEN": [ROWID],
    "job_limits.INSERT_SLOT": [],
    "job_limits.VACATE": ["mqlite_slots_holder (seq=?)", ROWID],
    "job_limits.HOLD": ["mqlite_slots_holder (seq=?)", ROWID],
    "job_limits.EXTEND_HOLD": ["mqlite_slots_holder (seq=?)"],
    "job_limits.SELECT_HELD": ["mqlite_slots_holder (seq=?)"],
    "renew.SELECT_TOKENS": [ROWID],
    "job_tracking.SELECT_INTERRUPTED_IN": [
        "mqlite_queues_name (name=?)",
        "mqlite_jobs_interrupted (queue_id=? AND lease_until>?)",
    ],
    "lease_expiry.SELECT_EXPIRED_PLAIN": ["mqlite_messages_locked (locked_until<?)"],
    "readiness.SELECT_NEXT": [
        "mqlite_queues_name (name=?)",
        ROWID,
        _TOPIC,
        "mqlite_messages_ready (queue_id=?)",
    ],
    "job_limits.SELECT_FREE_FIRST": ["mqlite_slots_due (free_at>?)"],
    "job_tracking.SELECT_JOB": [_JOB, ROWID],
    "job_tracking.SELECT_JOBS": [_JOB, ROWID],
    "job_tracking.SELECT_AFTER": ["key (job_id=?)"],
    "job_tracking.SELECT_UNFINISHED": [ROWID, _JOB],
    "job_tracking.SELECT_INTERRUPTED": ["mqlite_jobs_interrupted (queue_id=? AND lease_until>?)"],
    "job_tracking.REPORT": [ROWID],
    "job_state.DECIDE": [ROWID],
    "job_state.SET_ASIDE": [ROWID],
    "job_state.CLEAR_PROGRESS": [ROWID],
    "job_state.POSTPONE": [ROWID],
    "job_state.SELECT_UNNEEDED": [ROWID, "key (job_id=?)", _JOB],
    "job_enqueueing.SET_RULES": [ROWID],
    "job_state.RETRY": [ROWID],
    "job_state.REOPEN": [_JOB],
    "job_state.KEEP_RESULT": [ROWID],
    "job_state.SELECT_FREED": [ROWID],
    "job_state.KEEP_ATTEMPTS": [ROWID],
    "job_state.KEEP_UNTIL": [ROWID],
    "job_state.END": [ROWID],
    "job_state.SELECT_FOLLOWERS": ["mqlite_dependencies_after (after_id=?)", _JOB],
    "job_state.SELECT_WAITS_OF_WORKFLOW": [
        "mqlite_jobs_workflow (workflow=?)",
        _JOB,
        "key (job_id=?)",
    ],
    "job_state.SELECT_MESSAGES": [ROWID],
    "job_state.COUNT_DOWN": [ROWID],
    "job_state.BEGIN_LIFE": [ROWID],
    "job_state.SELECT_OLD": ["mqlite_jobs_forgotten (forget_at>? AND forget_at<?)"],
    "job_state.KEEP_ON": [_JOB, ROWID, "mqlite_dependencies_after (after_id=?)"],
    "job_state.FORGET[0]": [_JOB],
    "job_state.FORGET[1]": ["key (job_id=?)"],
    # Lines
    "fifo.PROMOTE": [ROWID, "mqlite_messages_line (queue_id=? AND line=?)"],
    "fifo.PROMOTE_SEVERAL": [ROWID, "mqlite_messages_line (queue_id=? AND line=?)"],
    "fifo.DEMOTE": [
        "mqlite_messages_head (queue_id=? AND line=?)",
        "mqlite_messages_line (queue_id=? AND line=? AND seq<?)",
    ],
    "fifo.SELECT_TAKEN": ["mqlite_messages_line (queue_id=? AND line=?)"],
    "fifo.SELECT_SEVERAL_TAKEN": ["mqlite_messages_line (queue_id=? AND line=?)"],
    # Settle
    "settle.COMPLETE": [ROWID],
    "settle.SELECT_HELD": [ROWID],
    "settle.DEFER": [ROWID],
    "renew.RENEW": [ROWID],
    "settle_batch.COMPLETE": [ROWID],
    "settle_batch.RECORD": [ROWID],
    "settle_batch.SELECT_HELD": [ROWID],
    "renew.RENEW_BATCH": [ROWID],
    "retries.RETRY": [ROWID],
    "removal.DEAD_LETTER": [ROWID],
    "finished.SELECT_KEYED": [ROWID],
    "finished.RETAIN": [ROWID],
    "removal.DELETE": [ROWID],
    "removal.DELETE_SEVERAL": [ROWID],
    "content.DROP_PAYLOAD": [
        ROWID,
        "mqlite_messages_payload (payload_id=?)",
        "mqlite_finished_payload (payload_id=?)",
    ],
    "receipts.SELECT_RECEIPT": ["key (seq=? AND digest=?)"],
    "receipts.SELECT_RECEIPTS": ["key (seq=?)"],
    "receipts.INSERT_RECEIPT": [],
    "failure_history.INSERT_FAILURE": [],
    "failure_history.DELETE_OLDEST": [
        "mqlite_failures_message (seq=? AND id<?)",
        "mqlite_failures_message (seq=?)",
    ],
    "failure_history.DELETE_FAILURES": ["mqlite_failures_message (seq=?)", ROWID],
    # By message id
    "deliveries.SELECT_LIVE": ["mqlite_messages_id (message_id=? AND queue_id=?)", "sort"],
    "deliveries.SELECT_LIVE_BY_SEQ": [ROWID],
    "deliveries.SELECT_FINISHED": ["mqlite_finished_id (message_id=? AND queue_id=?)", "sort"],
    "deliveries.SELECT_FINISHED_BY_SEQ": [ROWID],
    "deliveries.SELECT_NUMBERS": ["mqlite_messages_id (message_id=? AND queue_id=?)"],
    "deliveries.SELECT_HELD": ["mqlite_messages_id (message_id=? AND queue_id=?)"],
    "deliveries.EXTEND": [ROWID],
    "delivery_status.SELECT_DELIVERIES": [
        "mqlite_messages_id (message_id=?)",
        "mqlite_finished_id (message_id=?)",
    ],
    "delivery_status.SELECT_DELIVERY": [ROWID],
    "delivery_status.SELECT_SAID[0]": [ROWID],
    "delivery_status.SELECT_SAID[1]": [ROWID],
    "delivery_status.SELECT_PUBLICATION": [ROWID],
    # Sweeps
    "lease_expiry.RELEASE": [ROWID],
    "lease_expiry.RELEASE_LATER": [ROWID],
    "lease_expiry.RELEASE_SEVERAL": [ROWID],
    "lease_expiry.SELECT_EXPIRED": ["mqlite_messages_locked (locked_until<?)"],
    "lease_expiry.NEXT_EXPIRY": ["walk mqlite_messages_locked"],
    "delayed.SELECT_DUE": ["mqlite_messages_due (visible_at<?)"],
    "delayed.NEXT_DUE": ["walk mqlite_messages_due"],
    "delayed.ACTIVATE": [ROWID],
    "delayed.SELECT_THESE_SCHEDULED": [
        "mqlite_messages_scheduled (queue_id=? AND seq=? AND state=?)"
    ],
    "delayed.DELIVER_NOW": [ROWID],
    "ttl_expiry.SELECT_EXPIRED": ["mqlite_messages_expiry (expires_at>? AND expires_at<?)"],
    "ttl_expiry.SELECT_EXPIRED_ACTIVE": [
        "mqlite_messages_active_expiry (queue_id=? AND expires_at>? AND expires_at<?)"
    ],
    "ttl_expiry.REPRIEVE": [ROWID],
    "ttl_expiry.NEXT_EXPIRY": ["mqlite_messages_expiry (expires_at>?)"],
    "janitor.SELECT_WIDEST_WINDOW": ["mqlite_queues_name"],
    "janitor.SELECT_DEDUP": ["mqlite_dedup_seen (seen_at<?)"],
    "janitor.DELETE_DEDUP": ["key (queue_id=? AND key=?)"],
    "janitor.SELECT_LAST_RECEIPT": ["key (seq>?)"],
    "janitor.SELECT_RECEIPTS": ["key (seq>? AND seq<?)"],
    "janitor.DELETE_RECEIPT": ["key (seq=? AND digest=?)"],
    "janitor.SELECT_ATTEMPTS": ["mqlite_attempts_expiry (expires_at<?)"],
    "janitor.DELETE_ATTEMPT": ["key (queue_id=? AND attempt_id=?)"],
    "finished.SELECT_RETAINED_TOO_LONG": [
        "walk mqlite_queues_name",
        "mqlite_finished_queue (queue_id=? AND finished_at<?)",
    ],
    "finished.DELETE": [ROWID],
    "janitor.SELECT_DELETED_QUEUE": ["walk mqlite_queues_deleted"],
    "finished.SELECT_OF_QUEUE": ["mqlite_finished_queue (queue_id=?)"],
    "janitor.SELECT_OF_QUEUE": [
        *_ACTIVE,
        "mqlite_messages_deferred (queue_id=?)",
        "mqlite_messages_scheduled (queue_id=?)",
        "mqlite_messages_dead (queue_id=?)",
    ],
    "janitor.DELETE_OF_QUEUE[0]": ["key (queue_id=? AND key=?)", "key (queue_id=?)"],
    "janitor.DELETE_OF_QUEUE[1]": ["key (queue_id=? AND attempt_id=?)", "key (queue_id=?)"],
    "janitor.DELETE_QUEUE": [ROWID],
    "janitor.SELECT_LAST_OF_CHUNK[mqlite_payloads]": ["rowid (rowid>?)"],
    "janitor.SELECT_LAST_OF_CHUNK[mqlite_failures]": ["rowid (rowid>?)"],
    "janitor.SELECT_LAST_OF_CHUNK[mqlite_runs]": ["rowid (rowid>?)"],
    **{
        f"janitor.{statement}[mqlite_{table}]": ["rowid (rowid>? AND rowid<?)", *references]
        for statement in ("ANY_ORPHAN", "DELETE_ORPHANS")
        for table, references in {
            "failures": [ROWID],
            "runs": [ROWID],
            "payloads": [
                "mqlite_messages_payload (payload_id=?)",
                "mqlite_finished_payload (payload_id=?)",
            ],
        }.items()
    },
    # Schedules
    "runs.SELECT_NEXT": ["mqlite_schedules_due (next_run_at>?)"],
    "runs.MOVE_ON": [ROWID],
    "runs.SELECT_RUN": [f"{_RUN} (schedule_id=? AND scheduled_for=?)"],
    "runs.SELECT_RUNS": [f"{_RUN} (schedule_id=? AND scheduled_for<?)"],
    "runs.RECORD": [],
    "runs.SELECT_UNFINISHED": [
        "mqlite_runs_running (schedule_id=?)",
        "mqlite_messages_id (message_id=?)",
        ROWID,
    ],
    "runs.SELECT_QUEUED": ["mqlite_runs_queued (schedule_id=?)"],
    "runs.SELECT_ALL_QUEUED": ["walk mqlite_runs_queued"],
    "runs.SELECT_RUNNING": ["mqlite_runs_running ((schedule_id,scheduled_for)>(?,?))"],
    "runs.COMPLETE": [
        ROWID,
        "mqlite_messages_id (message_id=?)",
        "mqlite_finished_id (message_id=?)",
    ],
    "runs.ANY_OLD": ["mqlite_runs_finished (finished_at>? AND finished_at<?)"],
    "runs.FORGET": [ROWID, "mqlite_runs_finished (finished_at>? AND finished_at<?)"],
    "schedules.SELECT_SCHEDULE": [ROWID],
    # Dead letters
    "deadletters.SELECT_DEAD": ["mqlite_messages_dead (queue_id=? AND seq>? AND seq<?)"],
    "deadletters.SELECT_THESE_DEAD": ["mqlite_messages_dead (queue_id=? AND seq=? AND state=?)"],
    "deadletters.COUNT_OLD": ["mqlite_messages_dead (queue_id=?)"],
    "deadletters.COUNT_THESE": ["mqlite_messages_dead (queue_id=? AND seq=? AND state=?)"],
    "deadletters.SELECT_LAST_DEAD": ["mqlite_messages_dead (queue_id=?)"],
    "deadletters.REVIVE": [ROWID],
    "deadletters.COPY": [ROWID],
    "retention.FIRST_YOUNG": ["mqlite_messages_dead (queue_id=?)"],
    "retention.LAST_DEAD_BEFORE": ["mqlite_messages_dead (queue_id=? AND seq<?)"],
    "retention.NTH_NEWEST_DEAD": ["mqlite_messages_dead (queue_id=?)"],
    "retention.FIRST_OVER_BYTES": ["mqlite_messages_dead (queue_id=?)"],
    "retention.SELECT_DEAD_UP_TO": ["mqlite_messages_dead (queue_id=? AND seq<?)"],
    # Schedules
    "schedules.SELECT_NAMED": ["sqlite_autoindex_mqlite_schedules_1 (target=? AND name=?)"],
    "schedules.SELECT_SIZES_OF": ["sqlite_autoindex_mqlite_schedules_1 (target=? AND name>?)"],
    # Looking
    **{
        f"browse.{name}[{source}]": access
        for name, bound in (("SELECT_EARLIEST", "seq>?"), ("SELECT_LATEST", "seq<?"))
        for source, access in {
            "active": [
                f"mqlite_messages_ready (queue_id=? AND priority=? AND sort_at=? AND {bound})"
            ],
            "aside": [f"mqlite_messages_aside (queue_id=? AND {bound})"],
            "locked": _ALL_LOCKED,
            "deferred": [f"mqlite_messages_deferred (queue_id=? AND {bound})"],
            "scheduled": [f"mqlite_messages_scheduled (queue_id=? AND {bound})"],
            "dead_lettered": [f"mqlite_messages_dead (queue_id=? AND {bound})"],
            "line": [f"mqlite_messages_line (queue_id=? AND line=? AND {bound})"],
            "id": ["mqlite_messages_id (message_id=? AND queue_id=?)", "sort"],
        }.items()
    },
    "browse.SELECT_SIZES": [ROWID],
    "browse.SELECT_MESSAGES": [
        ROWID,
        "mqlite_messages_head (queue_id=? AND line=?)",
    ],
    "browse.COUNT[active]": _ACTIVE,
    "browse.COUNT[locked]": _ALL_LOCKED[:1],
    "browse.COUNT[deferred]": ["mqlite_messages_deferred (queue_id=?)"],
    "browse.COUNT[scheduled]": ["mqlite_messages_scheduled (queue_id=?)"],
    "browse.COUNT[dead_lettered]": ["mqlite_messages_dead (queue_id=?)"],
    "browse.COUNT_ALL": [
        *_ACTIVE,
        _ALL_LOCKED[0],
        "mqlite_messages_deferred (queue_id=?)",
        "mqlite_messages_scheduled (queue_id=?)",
        "mqlite_messages_dead (queue_id=?)",
    ],
    "browse.OLDEST[active]": _ACTIVE[:1],
    "browse.OLDEST[aside]": _ACTIVE[1:],
    "browse.OLDEST[next job]": ["mqlite_messages_ready (queue_id=?)"],
    "browse.OLDEST[locked]": _ALL_LOCKED,
    "deliveries.SELECT_LISTED": [ROWID],
    "topics.COUNT_UNFINISHED": [
        *_ACTIVE,
        "mqlite_messages_scheduled (queue_id=?)",
        "mqlite_messages_deferred (queue_id=?)",
        *_ALL_LOCKED[:1],
    ],
    "failure_history.SELECT_MESSAGE": [ROWID],
    "failure_history.SELECT_FAILURES": ["mqlite_failures_message (seq=? AND id<?)"],
    "fifo.COUNT_READY": ["mqlite_messages_ready (queue_id=?)"],
}

_ONCE: Final = "an administrator's call, on the few rows of queues or subscriptions"
_ON_OPEN: Final = "once on open, and reads what it is there to change"
_QUEUED: Final = "while runs are queued, of which a schedule has at most a hundred"
_REORDER: Final = "reconfiguring across the strict boundary rewrites every live row on purpose"

COLD: Final[dict[str, str]] = {
    "run_counts.COUNT_RECENT": "once a scrape, the runs of the last hour by their indexes",
    "runs.SELECT_AHEAD": "once a minute, one row of each schedule and its latest run",
    "browse.COUNT_QUEUES": _ONCE,
    "browse.COUNT_SUBSCRIPTIONS": _ONCE,
    "catalog.SELECT_QUEUES": _ONCE,
    "keys.INSERT_KEY": _ONCE,
    "keys.SELECT_KEYS_BY_ID": _ONCE,
    "keys.SELECT_KEY_TIMES": _ONCE,
    "keys.SELECT_NEWEST_KEYS": _ONCE,
    "keys.SELECT_OLDER_KEYS": _ONCE,
    "keys.SET_REVOKED": _ONCE,
    "queues.INSERT_QUEUE": _ONCE,
    "queues.UPDATE_QUEUE": _ONCE,
    "queues.SET_PAUSED": _ONCE,
    "queues.UNLOCK": _ONCE,
    "queues.MARK_DELETED": _ONCE,
    "queues.COUNT_SOME": _ONCE,
    "schedules.SELECT_NAMED_ANYWHERE": _ONCE,
    "schedules.SELECT_SCHEDULES": _ONCE,
    "schedules.SELECT_SIZES": _ONCE,
    "schedules.SELECT_THESE": _ONCE,
    "schedules.INSERT_SCHEDULE": _ONCE,
    "schedules.UPDATE_SCHEDULE": _ONCE,
    "schedules.SET_PAUSED": _ONCE,
    "schedules.KEEP_TOPIC": _ONCE,
    "schedules.DELETE_QUEUED_RUNS": _ONCE,
    "schedules.DELETE_SCHEDULES": _ONCE,
    "topics.SELECT_TOPIC_OF": _ONCE,
    "topics.INSERT_SUBSCRIPTION": _ONCE,
    "topics.UPDATE_EXPR": _ONCE,
    "topics.DELETE_SUBSCRIPTION": _ONCE,
    "topics.SELECT_SUBSCRIPTIONS": _ONCE,
    "topics.INSERT_TOPIC": _ONCE,
    "topics.DELETE_TOPIC": _ONCE,
    "topics.DELETE_FORGOTTEN_TOPIC": _ONCE,
    "topics.SET_TOPIC_PAUSED": _ONCE,
    "topics.SELECT_TOPICS": _ONCE,
    **{
        f"schedules.{name}": _ONCE
        for name in (
            "SELECT_NAMED_ANYWHERE",
            "SELECT_SCHEDULES",
            "INSERT_SCHEDULE",
            "UPDATE_SCHEDULE",
            "SET_PAUSED",
            "KEEP_TOPIC",
            "DELETE_QUEUED_RUNS",
            "DELETE_SCHEDULES",
        )
    },
    "lease_expiry.SELECT_ORPHANED": _ON_OPEN,
    "fifo.PROMOTE_ALL": _REORDER,
    "job_limits.SELECT_ANY_LIMITED": _REORDER,
    **{f"fifo.{name}[{i}]": _REORDER for name in ("TO_STRICT", "FROM_STRICT") for i in range(5)},
}
COLD_MODULES: Final = {
    "workers": "one row for each worker",
    "task_history": "a bounded number of tasks and periods",
    "task_counts": "counts everything on purpose, in chunks",
    "doctor": "examines the whole database on purpose",
    "inventory": "counts everything on purpose; bench/observe.py says what it costs",
}
