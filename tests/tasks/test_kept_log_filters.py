"""Kept logs have the changes of the application's filters."""

import io
import logging
import queue
import re
import sys
from copy import copy
from logging.handlers import MemoryHandler, QueueHandler, QueueListener
from pathlib import Path

import pytest

log = logging.getLogger("filtered")


@pytest.fixture
def handler():
    handler = logging.StreamHandler(io.StringIO())
    log.setLevel("DEBUG")
    log.handlers, log.propagate = [handler], False
    yield handler
    log.handlers = handler.filters = []


def redact(record):
    record.msg, record.args = "> " + record.getMessage().replace("tok_1", "***"), ()
    return record


def kept(app, function=lambda: log.info("with %s", "tok_1")):
    job = app.task(name="speak", keep_logs=True)(function).enqueue()
    job.result()
    return app.mq.attempts(job.id)[0].logs


@pytest.mark.parametrize("level", ["DEBUG", "ERROR"])
@pytest.mark.parametrize(
    "filters", [[redact], [redact, logging.Filter("other")], [logging.Filter("other"), redact]]
)
def test_a_filter_applies_once_whatever_its_handler_refuses(app, handler, level, filters):
    handler.setLevel(level)
    handler.filters = filters
    assert kept(app).endswith("filtered: > with ***\n")
    assert handler.stream.getvalue() == "> with ***\n" * (level == "DEBUG" and len(filters) == 1)


@pytest.mark.skipif(sys.version_info < (3, 12), reason="filters cannot return a record")
def test_a_filter_may_return_a_changed_copy(app, handler):
    handler.addFilter(lambda record: redact(copy(record)))
    assert kept(app).endswith("filtered: > with ***\n")
    assert handler.stream.getvalue() == "> with ***\n"


def test_filters_behind_a_buffer_apply(app, handler):
    handler.addFilter(redact)
    log.handlers = [MemoryHandler(10, target=handler)]
    assert kept(app).endswith("filtered: > with ***\n")


class DropDuplicates(logging.Filter):
    def __init__(self):
        self.seen = []

    def filter(self, record):
        self.seen.append(record.msg)
        return self.seen.count(record.msg) == 1


@pytest.mark.parametrize("is_running", [False, True])
def test_filters_behind_a_queue_listener_apply(app, handler, is_running):
    def speak():
        try:
            int("tok_1")
        except ValueError:
            log.exception("with %s", "tok_1")

    handler.filters = [DropDuplicates(), redact]
    listener = QueueListener(queue.Queue(), handler)
    log.handlers = [QueueHandler(listener.queue)]
    if is_running:
        listener.start()
    logs = kept(app, speak)
    if not is_running:
        listener.start()
    listener.stop()
    for text in logs, handler.stream.getvalue():
        assert re.search(r"> with \*\*\*\n\s*Traceback", text)
        assert "tok_1" not in text


@pytest.mark.parametrize("links", ["queue queue", "buffer buffer", "buffer queue buffer queue"])
def test_filters_at_the_end_of_a_chain_apply(app, handler, links, request):
    handler.addFilter(redact)
    for link in links.split():
        if link == "buffer":
            log.handlers = [MemoryHandler(10, target=log.handlers[0])]
        else:
            listener = QueueListener(queue.Queue(), *log.handlers)
            listener.start()
            request.addfinalizer(listener.stop)
            log.handlers = [QueueHandler(listener.queue)]
    assert kept(app).endswith("filtered: > with ***\n")


def test_a_record_is_withheld_if_a_filter_fails(app, handler):
    handler.setLevel("ERROR")
    handler.addFilter(lambda record: record.missing)
    assert kept(app).endswith("filtered: <not kept, because filtering it raised AttributeError>\n")


def test_the_manuals_recipe_keeps_the_lines_of_loguru(app, caplog):
    page = (Path(__file__).parents[2] / "docs/troubleshooting.md").read_text(encoding="utf-8")
    [recipe] = [code for code in re.findall(r"(?s)```python\n(.*?)```", page) if "loguru" in code]
    exec(recipe, names := {})
    logger = names["logger"]

    def speak(token="tok_1"):
        logger.info("{}% done", 50)
        with logger.catch():
            _ = len(token) / 0

    try:
        logs = kept(app, speak)
    finally:
        logger.remove()
    assert f"INFO {__name__}: 50% done\n" in logs
    assert logs.count("ZeroDivisionError") == 1
    assert "tok_1" not in logs
    assert "done" not in caplog.text
