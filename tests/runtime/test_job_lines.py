"""What the worker's two log formats make of a record about a job."""

import json
import logging
from datetime import date

from mqlite.cli.logs import JsonFormatter
from mqlite.runtime.safe_logging import LineHandler

JOB = {"name": "shop", "msg": "paid", "levelno": logging.INFO, "job_id": "j\n1", "task": "pay"}


def test_a_tasks_line_names_its_logger_and_job():
    line = LineHandler().format(logging.makeLogRecord(JOB))
    assert line.endswith(" paid [logger=shop task=pay job=j 1]")
    assert LineHandler().format(logging.makeLogRecord({"msg": "plain"})).endswith(" plain")


def test_json_has_extra_fields_which_cannot_replace_its_own():
    extra = {"order": {"day": date(2030, 1, 2)}, "paid": True, "level": "x", "seconds": 1.5}
    found = json.loads(JsonFormatter().format(logging.makeLogRecord(JOB | extra)))
    del found["time"]
    assert found == {
        **{"level": "INFO", "msg": "paid", "logger": "shop", "job_id": "j\n1", "task": "pay"},
        **{"order": {"day": "2030-01-02"}, "paid": True, "seconds": 1.5},
    }
