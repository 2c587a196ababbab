"""The MCP tools for jobs, and for the steps that a resumable job saves.

Each tool calls one operation of the broker, and is named after its request class: `GetJob` becomes
`get_job`. The strings are the descriptions that the AI agent reads.
"""

from __future__ import annotations

from typing import Final

from mqlite.mcp.arguments import INTEGER, STRING, array_of, one_of
from mqlite.mcp.common_arguments import (
    BODY_ARGUMENTS,
    DESTRUCTIVE_IDEMPOTENT,
    FULL_OUTPUT_ARGUMENT,
    GROUP_ARGUMENT,
    JOB_ID_ARGUMENT,
    QUEUE_ARGUMENT,
)
from mqlite.mcp.request_builders import (
    build_enqueue_request,
    decode_value_argument,
    rename_start_argument,
)
from mqlite.mcp.tool_definition import define_tool
from mqlite.requests import jobs, resumable
from mqlite.types.jobs import JOB_STATES

_JOB_FILTERS: Final = {
    "queue": "Only jobs of this queue.",
    "state": "Only jobs in this state.",
    "workflow": "The id of a job: only that one, and all that are linked to it by after.",
    "before_seq": "Only jobs with a lower seq_number.",
    "limit": "At most this many: 100 by default, up to 1000.",
}

JOB_TOOLS: Final = (
    define_tool(
        jobs.Enqueue,
        "Send one message to a queue as a job, when you want its result, may cancel it, or "
        "it has to wait for other jobs. Returns the job with its id and state. With your "
        "own id the call is safe to retry; without one a retry creates a second job.",
        required={**QUEUE_ARGUMENT, **BODY_ARGUMENTS},
        optional={
            "id": (
                "Your id of the job; a UUID by default. If a job already has it, nothing is "
                "enqueued, and that job is returned."
            ),
            "subject": "A short label, which lists of jobs show.",
            **GROUP_ARGUMENT,
            "delay_ms": "Milliseconds before it is due.",
            "unique": (
                "A key: while an unfinished job in the queue has this key, nothing is enqueued, "
                "and that job is returned with duplicate: true."
            ),
            "after": "Ids of jobs that have to be completed first. If one of them fails or is"
            " canceled, this job is canceled.",
        },
        build_request=build_enqueue_request,
        argument_types={"delay_ms": INTEGER, "after": array_of(STRING)},
    ),
    # "blocked" and "limited" are job states. A limited job is held back by a concurrency or rate
    # limit, which all jobs with the same `limit_key` share.
    define_tool(
        jobs.GetJob,
        "Return the state of a job, its arguments, progress and attempts, and its result or "
        "error; or wait until it finishes. It has finished when its state is completed, failed or"
        " canceled; otherwise call again to wait longer. A blocked job waits for its "
        "predecessors, or for what list_steps shows; a limited one for others with its limit_key."
        " A finished job is kept for a day by default.",
        required=JOB_ID_ARGUMENT,
        optional={
            "wait_time_ms": "How long to wait for its end, in milliseconds: 0 (the default) to"
            " 20000."
        },
        display_arguments=FULL_OUTPUT_ARGUMENT,
    ),
    define_tool(
        jobs.ListJobs,
        "List jobs, the newest first, with their arguments but no results. After a full page "
        "there may be more: call it again with the seq_number of the last job as before_seq.",
        optional=_JOB_FILTERS,
        argument_types={"state": one_of(JOB_STATES)},
        display_arguments=FULL_OUTPUT_ARGUMENT,
    ),
    define_tool(
        jobs.FindJobs,
        "Search jobs by their arguments, task or error, the newest first. One call examines about"
        " 10,000 jobs. Unless next_before_seq is 0 there may be more, even if it found none: call"
        " it again with that as before_seq.",
        optional={
            "arguments": "Only if the arguments contain this text, in any case.",
            "task": "Only this task (the subject).",
            "error": "Only if the error contains this text, in any case.",
            **_JOB_FILTERS,
        },
        argument_types={"state": one_of(JOB_STATES)},
        display_arguments=FULL_OUTPUT_ARGUMENT,
    ),
    define_tool(
        jobs.RetryJob,
        "Retry a failed job, and restore the dependent jobs that its failure has canceled. Use it"
        " after the cause is fixed. The response lists the ids that are restored, and those that "
        "are still_canceled, usually because of another failed job. Needs a manage credential.",
        required=JOB_ID_ARGUMENT,
    ),
    define_tool(
        jobs.CancelJob,
        "Cancel a job permanently, even a running one, and every job that depends on it. "
        "Check the state in the response: a job that has already completed or failed keeps "
        "that state. Safe to retry.",
        required=JOB_ID_ARGUMENT,
        optional={"reason": "The reason, stored as the error of the job."},
        hints=DESTRUCTIVE_IDEMPOTENT,
    ),
    # A resumable job saves its progress as steps. A "wait" step waits for a named signal, and a
    # "gather" step waits for child jobs. The response's `waiting` field describes the current one.
    define_tool(
        resumable.ListSteps,
        "List what a job has saved, oldest first: steps, checkpoints, sleeps, waits, signals and "
        "gathers. waiting is what it waits for now: the kind wait needs signal_job with that "
        "name, and gather the jobs of list_children. If the response has next_after, call again "
        "with that as after.",
        required=JOB_ID_ARGUMENT,
        optional={
            "after": "Only steps with a higher number.",
            "limit": "At most this many, up to 1000.",
        },
        display_arguments=FULL_OUTPUT_ARGUMENT,
    ),
    define_tool(
        resumable.ListChildren,
        "List the child jobs of a job's gather in order, with their states and results. If the"
        " response has next_offset, call again with that as start.",
        required={
            **JOB_ID_ARGUMENT,
            "name": "The name of a step of the kind gather, from list_steps.",
        },
        optional={"start": "Skip this many children.", "limit": "At most this many, up to 1000."},
        build_request=rename_start_argument,
        argument_types={"start": INTEGER},
        display_arguments=FULL_OUTPUT_ARGUMENT,
    ),
    define_tool(
        resumable.SignalJob,
        "Send a job the signal that it waits for, or will wait for. The first signal of a name wins"
        " and cannot be taken back; a later one returns duplicate: true. If the job's state is"
        " completed, the signal came too late; a failed job keeps it for retry_job. Safe to retry.",
        required={**JOB_ID_ARGUMENT, "name": "The name of the signal."},
        optional={
            "value": 'What the job receives: a string that holds JSON, such as {"ok": true}, or'
            " a text."
        },
        hints=DESTRUCTIVE_IDEMPOTENT,
        build_request=decode_value_argument,
    ),
)
