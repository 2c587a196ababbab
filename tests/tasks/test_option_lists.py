"""Two lists repeat the task options, so a new option must not be forgotten in them."""

from mqlite.tasks.options import TaskOptions
from mqlite.tasks.registry import _WORKER_SIDE_OPTIONS
from mqlite.tasks.rules import _OPTIONS_STORED_IN_JOB

LEFT_OUT = (
    *("name", "aliases"),  # These identify the task.
    *("queue", "priority"),  # The task passes these to each job's template.
    *("limit", "unique"),  # `TaskKeys` computes these from a call's arguments.
)


def test_each_option_is_in_one_list_or_named_as_left_out():
    listed = [*_OPTIONS_STORED_IN_JOB, *_WORKER_SIDE_OPTIONS, *LEFT_OUT]
    assert sorted(listed) == sorted(TaskOptions.__annotations__)
