"""Runs the stories of `calls.py`, and records what each call costs, without measuring time."""

import re
import sys
from collections import Counter, defaultdict
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from unittest.mock import patch

import psycopg

import mqlite
from mqlite.broker.task_metrics import read_task_metrics
from mqlite.embedded.recent_counts import CountCache
from mqlite.engine.maintenance import sweeps
from mqlite.engine.maintenance.retention import DeadLetterLimits
from mqlite.engine.statements import Sql
from mqlite.stores.postgres import completions
from mqlite.stores.postgres.notifications import poller
from mqlite.stores.postgres.statements import render
from support import insight

from . import calls
from .statements import declared

EXPLAIN_EVERYTHING = {
    "auto_explain.log_min_duration": 0,
    "auto_explain.log_analyze": "on",
    "auto_explain.log_buffers": "on",
    "auto_explain.log_timing": "off",
    "auto_explain.log_nested_statements": "on",
    "session_preload_libraries": "auto_explain",
}
_LOGGED_PLAN = re.compile(r"Query Text: (.*?)\n(\t[^\n]*\(cost=[\d.]+\.\.(\d+).*)", re.DOTALL)
_BLOCKS = re.compile(r"Buffers: shared(?: hit=(\d+))?(?: read=(\d+))?")


@dataclass
class Cost:
    """The highest figures of any run."""

    work: int = 0
    """Blocks on PostgreSQL, and steps of the virtual machine on SQLite."""
    estimate: int = 0
    plan: str = ""
    is_compiled: bool = False


class Meter:
    """`costs` is keyed by the story, the call and the statement."""

    def __init__(self, mq, clock):
        self.mq, self.clock = mq, clock
        self.costs = defaultdict(Cost)
        self.called = set()

    @contextmanager
    def measuring(self, call):
        self.record("the rest")
        self.called.add(call)
        yield
        self.record(call)

    def run(self, stories):
        def measured(method):
            def run(handle, request):
                with self.measuring(type(request).__name__):
                    return method(handle, request)

            return run

        with (
            # A thread's statements would count for other calls. `scrape` runs the same ones.
            patch.object(CountCache, "_run_in_background"),
            patch.object(mqlite.Embedded, "do", measured(mqlite.Embedded.do)),
            patch.object(mqlite.Outbox, "do", measured(mqlite.Outbox.do)),
        ):
            for story in stories:
                self.story = story.__name__
                for number in range(self.runs):
                    story(self.mq, f"{self.story}-{number:04}")
                    self.record("the rest")

    def scrape(self, mq, name):
        self.clock.advance(15_000)
        with self.measuring("scrape"):
            mq.core.run_plan(read_task_metrics(mq.core, {name: 1}))

    def maintenance(self, mq, name):
        calls.leave_work_for_maintenance(mq, name)
        self.clock.advance(121_000)
        for each in sweeps.build_passes(DeadLetterLimits(14 * 86_400_000, 1_000_000), 1):
            with self.measuring(f"pass {each.name}"):
                mq.core.run_plan(each.create_plan())
        mq.delete_schedule(name)


class SqliteMeter(Meter):
    runs = 2

    def __init__(self, mq, clock):
        super().__init__(mq, clock)
        self.steps = Counter()
        self.names = {sql.text: name for name, sql in declared().items()}
        insight.writing(mq.core.store).set_progress_handler(self.count, 100)

    def count(self):
        # The caller is the store's runner, which has the `Sql` or a statement with it.
        values = (getattr(each, "sql", each) for each in sys._getframe(1).f_locals.values())
        text = next((each.text for each in values if isinstance(each, Sql)), "")
        self.steps[self.names.get(text, "")] += 100

    def record(self, call):
        while self.steps:
            name, steps = self.steps.popitem()
            cost = self.costs[self.story, call, name]
            cost.work = max(cost.work, steps)


class PostgresMeter(Meter):
    """Reads the plans from the server's log."""

    runs = 12
    """A statement is prepared after five runs, and can get a generic plan after five more."""

    def __init__(self, mq, clock, log, connection: psycopg.Connection):
        super().__init__(mq, clock)
        self.log, self.connection = log, connection
        log.seek(0, 2)

    def record(self, call):
        blocks = Counter()
        for entry in self.log.read().split(" plan:\n")[1:]:
            text, plan, estimate = _LOGGED_PLAN.search(entry).groups()
            key = self.story, call, name_of(text.partition("\n\tQuery Parameters:")[0])
            # The top node leaves out a WITH query that runs after it.
            read = [int(hit or 0) + int(read or 0) for hit, read in _BLOCKS.findall(plan)]
            blocks[key] += max(read, default=0)
            cost = self.costs[key]
            if blocks[key] > cost.work or int(estimate) > max(cost.estimate, 10 * cost.work):
                cost.plan = plan
            cost.work, cost.estimate = (
                max(cost.work, blocks[key]),
                max(cost.estimate, int(estimate)),
            )
            cost.is_compiled |= "\tJIT:" in plan

    def polls(self, mq, name):
        with self.measuring("poll"):
            psycopg.RawCursor(self.connection).execute(poller._FULL_POLL, ([*range(1, 25)],))

    def outbox_messages(self, mq, name):
        with self.connection.transaction():
            calls.produce(mqlite.outbox(self.connection), name)
        message = calls.take(mq, "billing")
        with self.connection.transaction(), self.measuring("joined Complete"):
            mq.join(self.connection).complete(message.queue, *message.lease)
        calls.consume(mq)

    def outbox_jobs(self, mq, name):
        with self.connection.transaction():
            calls.keyed_jobs(mqlite.outbox(self.connection), name)
            calls.values(mqlite.outbox(self.connection), name)
        message = calls.take(mq)
        with self.measuring("transaction"), mq.transaction() as transaction:
            transaction.complete(message.queue, *message.lease, result=1)
            calls.produce(transaction, name)
        with self.measuring("mqlite_send"):
            for queue in "own", "kept", "orders":
                send = "SELECT mqlite_send(%s, 'x'::text, group_id => 'long', message_id => %s)"
                self.connection.execute(send, (queue, name + " sql"))
        calls.consume(mq)


def _normalized(text):
    text = re.sub(r"/\*.*?\*/|\s+|::\w+", "", text)
    return re.sub(r"\$\d+|v\.c\d+", "?", text)


@cache
def _names():
    statements = declared() | {
        "completions.COMPLETE": completions.COMPLETE,
        "completions.PROMOTE": completions.PROMOTE,
        "completions.PROMOTE_OR_LEASE": completions.PROMOTE_OR_LEASE,
    }
    return {_normalized(render("public", sql).sql): name for name, sql in statements.items()}


@cache
def name_of(text):
    """Returns the name of the statement's constant, or else the start of its text."""
    wanted = _normalized(text)
    found = [each for each in _names() if len(each) > len(wanted) / 3 and each in wanted]
    if found:
        return _names()[max(found, key=len)]
    return " ".join(re.sub(r'/\*.*?\*/|"public"\.', "", text).split())[:80]
