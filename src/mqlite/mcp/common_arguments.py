"""The arguments and hints that several MCP tools share."""

from __future__ import annotations

from typing import Final

from mqlite.mcp.tool_definition import Hints

IDEMPOTENT: Final = Hints(idempotent=True)
DESTRUCTIVE_NOT_IDEMPOTENT: Final = Hints(destructive=True, idempotent=False)
DESTRUCTIVE_IDEMPOTENT: Final = Hints(destructive=True, idempotent=True)

# Values for `display_arguments` in `define_tool`. With `full` the agent turns off the shortening of
# a long result, and with `offset` it continues a shortened list.
FULL_OUTPUT_ARGUMENT: Final = ("full",)
PAGING_ARGUMENTS: Final = ("offset", "full")

# The constants below map argument names to their descriptions for the agent.
QUEUE_ARGUMENT: Final = {"queue": "Name of the queue, or of a subscription."}
LEASE_ARGUMENTS: Final = {
    **QUEUE_ARGUMENT,
    "seq_number": "The message's seq_number, as received.",
    "lock_token": "The message's lock_token, as received.",
}
BODY_ARGUMENTS: Final = {"body": "The content, as text, stored in UTF-8. At most 1 MiB."}
GROUP_ARGUMENT: Final = {
    "group_id": (
        "Messages with the same group_id are delivered one at a time; group_fifo queues "
        "require one."
    )
}
JOB_ID_ARGUMENT: Final = {"id": "The id of the job, or the job_id of its message."}
