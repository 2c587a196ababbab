"""The MCP tools for jobs, and for the steps that a resumable job saves."""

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
from mqlite.mcp.request_senders import signal_and_name_wait
from mqlite.mcp.tool_definition import define_tool
from mqlite.requests import jobs, resumable
from mqlite.types.jobs import JOB_STATES

_JOB_FILTERS: Final = {
    "queue": "Only jobs of this queue.",
    "state": "Only jobs in this state.",
    "workflow": (
        "A job's id. Only that job, the jobs connected to it by dependencies, and their children."
    ),
    "properties": 'Only jobs with these properties, such as {"tenant": "a"}.',
    "awaiting": "Only jobs that wait for the signal with this name.",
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
                "An id that you choose; a UUID by default. If a job already has this id, "
                "nothing is enqueued, and that job is returned."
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
    define_tool(
        jobs.GetJob,
        "Return the state of a job, its arguments, progress and attempts, and its result or "
        "error. With wait_time_ms, first wait for the job to finish. A job has finished when its "
        "state is completed, failed or canceled; otherwise call again to wait longer. A job in the "
        "state blocked waits for the jobs that it depends on, or for a step that list_steps shows. "
        "A job in the state limited is held back by a limit that it shares with the other jobs "
        "that have the same limit_key. If present, limited_by names the bound that holds it, and "
        "cost is what each run counts against the quota. A finished job is kept for a day by default.",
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
        " 10,000 jobs. If next_before_seq in the response is not 0, there may be more matches, even"
        " if this call found none. To continue, pass next_before_seq as before_seq.",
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
        "are still_canceled, usually because of another failed job. Canceled child jobs are listed"
        " there too; retry each, or their parent fails again. It also continues a canceled "
        "job that has keep_workflow. Needs a manage credential.",
        required=JOB_ID_ARGUMENT,
    ),
    define_tool(
        jobs.CancelJob,
        "Cancel a job, even a running one, and every job that depends on it. "
        "Check the state in the response: a job that has already completed or failed keeps "
        "that state. Without keep_workflow, the cancel is permanent. Safe to retry.",
        required=JOB_ID_ARGUMENT,
        optional={"reason": "The reason, stored as the error of the job."},
        hints=DESTRUCTIVE_IDEMPOTENT,
    ),
    # A *resumable* job saves its progress as steps, so that it can pause and continue later. It can
    # pause until a *signal* (a named value) is sent to it, or until its child jobs have finished.
    define_tool(
        resumable.ListSteps,
        "List the steps that a job has saved, oldest first. The kind of each is step, checkpoint, "
        "sleep, wait, signal or gather. The response's waiting field is the step at which the job "
        "is paused. If its kind is wait, the job needs a signal: call signal_job with the step's "
        "name. If its kind is gather, the job waits for the child jobs that list_children shows. "
        "If the response has next_after, pass that value as after to get the next page.",
        required=JOB_ID_ARGUMENT,
        optional={
            "after": "Only steps with a higher number.",
            "limit": "At most this many, up to 1000.",
        },
        display_arguments=FULL_OUTPUT_ARGUMENT,
    ),
    define_tool(
        resumable.ListChildren,
        "List the child jobs that a gather step created, in order, with their states and results. "
        "If the response has next_offset, pass that value as start to get the next page.",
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
        send_request=signal_and_name_wait,
    ),
)
