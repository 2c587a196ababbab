"""A decorator that mqlite cannot read does not shift the names in a key."""

import functools

import pytest

import mqlite


def with_session(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        args = ("a session", *args)
        return function(*args, **kwargs)

    return wrapper


@pytest.mark.parametrize(
    "options", [{"unique": "{order}"}, {"limit": mqlite.limit("{order}", concurrency=1)}]
)
def test_a_call_that_leaves_a_required_parameter_unbound_is_refused(app, options):
    bill = app.task(name="bill", **options)(with_session(lambda session, order, cents: order))
    with pytest.raises(mqlite.InvalidArgument, match="pass them by keyword"):
        bill.enqueue(1, 500)
    jobs = [bill.enqueue(order=order, cents=500) for order in (1, 2)]
    assert [job.result() for job in jobs] == [1, 2]


def test_an_unbound_optional_parameter_gets_a_warning(app):
    bill = app.task(name="bill", unique="{order}")(with_session(lambda session, order, cents=0: 0))
    with pytest.warns(UserWarning, match="wrong arguments"):
        bill.enqueue(1, 500)


@pytest.mark.filterwarnings("error::UserWarning")
def test_a_key_that_needs_no_names_is_accepted(app):
    declare = app.task(name="bill", unique=lambda order: order, limit=1)
    assert declare(with_session(lambda session, order: order)).enqueue(1).result() == 1


DEPENDENCIES = {"db": "a database"}


def unpacking(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **DEPENDENCIES, **kwargs)

    return wrapper


def updating(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        kwargs.update(DEPENDENCIES)
        return function(*args, **kwargs)

    return wrapper


def merging(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **{**DEPENDENCIES, **kwargs})

    return wrapper


def appending(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, *DEPENDENCIES.values(), **kwargs)

    return wrapper


def binding(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        bound = functools.partial(function, **DEPENDENCIES)
        return bound(*args, **kwargs)

    return wrapper


@pytest.mark.parametrize("inject", [unpacking, updating, merging, appending, binding])
def test_dependencies_that_shift_no_position_are_accepted(app, inject):
    limit = mqlite.limit("{order}", concurrency=1)
    bill = app.task(name="bill", unique="{order}", limit=limit)(inject(lambda order, db: order))
    jobs = [bill.enqueue(order) for order in (7, 7, 8)]
    assert [(job.duplicate, job.result()) for job in jobs] == [(False, 7), (True, 7), (False, 8)]


def test_a_wrapper_that_shifts_positions_in_one_branch_is_refused(app):
    def bill(db, order): ...

    @app.task(unique="{order}")
    @functools.wraps(bill)
    def wrapper(*args, **kwargs):
        if args:
            return bill(*DEPENDENCIES.values(), *args)
        return bill(*args, **DEPENDENCIES, **kwargs)

    with pytest.raises(mqlite.InvalidArgument, match="pass them by keyword"):
        wrapper.enqueue(7)
