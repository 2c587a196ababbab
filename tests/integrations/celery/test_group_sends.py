"""The tasks of a group share commits on a file, and otherwise behave as if each were sent alone."""

import json

import pytest
from celery import group
from kombu.exceptions import EncodeError, OperationalError

import mqlite

from .conftest import until


def first_arguments(site, queue="celery"):
    return [json.loads(each.body)[0][0] for each in site.mq.peek(queue, max_messages=1000)]


def test_all_tasks_are_stored_once_and_in_order_even_if_their_queues_are_missing(make_site):
    site = make_site()
    add = site.task("add")
    add.apply_async((-1, 0), queue="odd")
    site.mq.delete_queue("odd", discard_messages=True)
    result = group(add.s(n, 0).set(queue="odd" if n % 2 else "even") for n in range(250))()
    assert len(result) == 250
    assert first_arguments(site, "even") == [*range(0, 250, 2)]
    assert first_arguments(site, "odd") == [*range(1, 250, 2)]


def test_early_tasks_do_not_wait_for_a_slow_generator(make_site):
    site = make_site()
    add = site.task("add")
    add.delay(-1, 0)

    def members():
        yield from (add.s(n, 0) for n in range(10))
        until(lambda: site.mq.stats("celery").active > 5)
        yield add.s(10, 0)

    group(members())()
    assert first_arguments(site) == [*range(-1, 11)]


@pytest.mark.parametrize(
    ("bad", "error", "text"),
    [("x" * 2**21, mqlite.MessageTooLarge, "task 'add'"), (object(), EncodeError, "JSON")],
    ids=["too large", "not JSON"],
)
def test_a_bad_task_stops_the_group_after_the_earlier_ones(make_site, bad, error, text):
    site = make_site()
    with pytest.raises(error, match=text):
        group([site.task("add").s(each, 0) for each in (0, 1, bad, 3, 4)])()
    assert first_arguments(site) == [0, 1]


@pytest.mark.parametrize("failures", [1, 1000])
def test_celery_retries_a_failed_commit_and_then_reports_it(make_site, monkeypatch, failures):
    site = make_site()
    add = site.task("add")
    add.delay(-1, 0)
    transaction, errors = mqlite.Embedded.transaction, iter(range(failures))

    def failing(mq):
        if next(errors, None) is not None:
            raise mqlite.Unavailable("locked", reason="database_locked")
        return transaction(mq)

    monkeypatch.setattr(mqlite.Embedded, "transaction", failing)
    monkeypatch.setattr("mqlite.integrations.celery.group_sends._MAX_HOLD_S", 60)
    tasks = group([add.s(n, 0) for n in range(5)])
    if failures == 1:
        tasks()
        assert first_arguments(site) == [*range(-1, 5)]
    else:
        with pytest.raises(OperationalError, match="locked"):
            tasks()
        assert first_arguments(site) == [-1]
