"""Runs seeded interleavings of Django and SQLAlchemy operations on two files: one without mqlite, and
one with its app and a busy worker. `test_django.py` runs it, and it prints its findings as JSON.

An operation is a generator that yields between statements, where the scheduler may switch to another.
It yields COMMITTED where, without mqlite, another connection could commit. So the results that are
possible without mqlite are those of running the parts between these points one after another.
"""

from __future__ import annotations

import json
import random
import threading
from itertools import permutations

import django
import sqlalchemy
from django.db import OperationalError, connections, models, transaction
from django.db.models import F, Sum
from sqlalchemy import orm

import mqlite
from support.patience import PATIENCE_S, eventually

django.setup()

from mqlite.integrations.django.compat import base  # noqa: E402

PLAIN, QUEUED = "plain", "default"
COMMITTED = object()
BLOCKED_S = 0.01
"""After this long the scheduler moves on. It changes the interleaving, but not what is correct."""


class Account(models.Model):
    id = models.IntegerField(primary_key=True)
    balance = models.IntegerField(default=0)
    visits = models.IntegerField(default=0)

    class Meta:
        app_label, db_table = "bank", "account"


class Row(orm.DeclarativeBase):
    pass


class MappedAccount(Row):
    __tablename__ = "account"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    balance: orm.Mapped[int]
    visits: orm.Mapped[int]


ENGINES = {
    alias: sqlalchemy.create_engine(
        f"sqlite:///{connections[alias].settings_dict['NAME']}",
        connect_args={"timeout": PATIENCE_S},
    )
    for alias in (PLAIN, QUEUED)
}


@base.task
def churn() -> None:
    """Keeps the worker busy, with a transaction that reads before it writes."""
    with transaction.atomic(), connections[QUEUED].cursor() as cursor:
        [(runs,)] = cursor.execute("SELECT runs FROM churn")
        cursor.execute("UPDATE churn SET runs = %s", [runs + 1])
        churn.enqueue()


@base.task
def notify() -> None:
    pass


def enqueue(alias):
    if alias == QUEUED:
        notify.enqueue()


def withdraw(alias, key, amount, *, lock=False):
    accounts = Account.objects.using(alias)
    with transaction.atomic(alias):
        account = (accounts.select_for_update() if lock else accounts).get(id=key)
        yield
        account.balance -= amount
        account.save(update_fields=["balance"])
        yield
    return account.balance


def withdraw_for_update(alias, key, amount):
    return withdraw(alias, key, amount, lock=True)


def withdraw_if_covered(alias, key, amount):
    accounts = Account.objects.using(alias)
    with transaction.atomic(alias):
        covered = accounts.aggregate(total=Sum("balance"))["total"] >= 300
        yield
        if covered:
            accounts.filter(id=key).update(balance=F("balance") - amount)
            enqueue(alias)
        yield
    return covered


def audit(alias, key, amount):
    balances = []
    with transaction.atomic(alias):
        for each in (1, 2, 1):
            balances.append(Account.objects.using(alias).get(id=each).balance)
            yield
    return balances


def open_account(alias, key, amount):
    accounts = Account.objects.using(alias)
    with transaction.atomic(alias):
        number = accounts.count() + 1
        yield
        _, created = accounts.get_or_create(id=number, defaults={"visits": -100})
        yield
    return number, created


def transfer_with_savepoint(alias, key, amount):
    accounts = Account.objects.using(alias)
    with transaction.atomic(alias):
        with transaction.atomic(alias):
            balance = accounts.get(id=key).balance
            yield
            accounts.update(balance=0)
            enqueue(alias)
            transaction.set_rollback(True, alias)
        yield
        accounts.filter(id=key).update(balance=balance - amount)
        yield
        accounts.filter(id=3 - key).update(balance=F("balance") + amount)
    return balance


def visit_all(alias, key, amount):
    accounts = Account.objects.using(alias)
    for account in accounts.filter(id__lte=3).iterator(chunk_size=1):
        yield
        accounts.filter(id=account.id).update(visits=F("visits") + 1)
        enqueue(alias)


def session_withdraw(alias, key, amount):
    with orm.Session(ENGINES[alias]) as session, session.begin():
        account = session.get(MappedAccount, key)
        yield COMMITTED  # sqlite3 begins a transaction only at the first write
        balance = account.balance = account.balance - amount
        session.flush()
        if alias == QUEUED:
            mqlite.outbox(session).enqueue("default", json={}, subject=notify.module_path)
        yield
    return balance


def session_visit_all(alias, key, amount):
    first_three = sqlalchemy.select(MappedAccount.id).where(MappedAccount.id <= 3)
    visit = sqlalchemy.update(MappedAccount).values(visits=MappedAccount.visits + 1)
    with orm.Session(ENGINES[alias]) as session, session.begin():
        for number in session.scalars(first_three.execution_options(yield_per=1)):
            yield
            session.execute(visit.where(MappedAccount.id == number))


OPERATIONS = (
    withdraw,
    withdraw_for_update,
    withdraw_if_covered,
    audit,
    open_account,
    transfer_with_savepoint,
    visit_all,
    session_withdraw,
    session_visit_all,
)


class Actor(threading.Thread):
    """Runs one operation on its own connection, a step at a time."""

    def __init__(self, steps):
        super().__init__(daemon=True)
        self.steps, self.result, self.finished = steps, None, False
        self.may_step, self.idle = threading.Semaphore(0), threading.Event()
        self.idle.set()
        self.start()

    def run(self):
        while not self.finished:
            self.may_step.acquire()
            try:
                next(self.steps)
            except StopIteration as end:
                self.result, self.finished = end.value, True
            except (OperationalError, sqlalchemy.exc.OperationalError, mqlite.MqliteError):
                self.result, self.finished = "failed", True
            if self.finished:
                connections.close_all()
            self.idle.set()

    def step(self):
        if self.idle.is_set() and not self.finished:
            self.idle.clear()
            self.may_step.release()
        self.idle.wait(BLOCKED_S)


def reset(alias):
    with transaction.atomic(alias):
        Account.objects.using(alias).all().delete()
        Account.objects.using(alias).bulk_create(Account(id=n, balance=100) for n in (1, 2, 3))


def state(alias):
    return list(Account.objects.using(alias).order_by("id").values_list())


def interleave(alias, program, seed):
    reset(alias)
    order = random.Random(seed)
    actors = [Actor(operation(alias, *arguments)) for operation, *arguments in program]
    while running := [actor for actor in actors if actor.is_alive()]:
        order.choice(running).step()
    return [actor.result for actor in actors], state(alias)


def possible_without_mqlite(program):
    parts = [
        n for n, (each, *_) in enumerate(program) for _ in range(1 + (each is session_withdraw))
    ]
    for order in sorted(set(permutations(parts))):
        reset(PLAIN)
        steps = [operation(PLAIN, *arguments) for operation, *arguments in program]
        results = [None] * len(program)
        for n in order:
            try:
                while next(steps[n]) is not COMMITTED:
                    pass
            except StopIteration as end:
                results[n] = end.value
        yield results, state(PLAIN)


def churn_runs():
    with connections[QUEUED].cursor() as cursor:
        return cursor.execute("SELECT runs FROM churn").fetchone()[0]


def prepare():
    for alias in (PLAIN, QUEUED):
        with connections[alias].schema_editor() as editor:
            editor.create_model(Account)
    with connections[QUEUED].cursor() as cursor:
        cursor.execute("CREATE TABLE churn AS SELECT 0 AS runs")
    mqlite.configure(ENGINES[QUEUED])
    churn.enqueue()


def main(seeds):
    prepare()
    found = {"failed without": 0, "failed with": 0, "impossible": []}
    for seed in range(seeds):
        choose = random.Random(seed)
        program = [
            (choose.choice(OPERATIONS), choose.randint(1, 2), choose.randint(1, 50))
            for _ in range(3)
        ]
        found["failed without"] += interleave(PLAIN, program, seed)[0].count("failed")
        before = churn_runs()
        eventually(lambda: churn_runs() > before)  # noqa: B023
        outcome = interleave(QUEUED, program, seed)
        found["failed with"] += outcome[0].count("failed")
        if outcome not in possible_without_mqlite(program):
            found["impossible"].append([seed, [each.__name__ for each, *_ in program], outcome])
    print(json.dumps(found))
