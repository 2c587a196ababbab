"""Pauses and resumes of properties next to an application's open transaction."""

import psycopg
import pytest

import mqlite
from mqlite.requests.activity import HasWork
from support import postgres


@pytest.fixture
def mq():
    with mqlite.open(postgres.fresh_schema(), clock=mqlite.ManualClock()) as mq:
        mq.create_queue("q")
        yield mq


@pytest.fixture
def own(mq):
    with psycopg.connect(postgres.server(), options="-c lock_timeout=2s") as connection:
        yield connection


def texts(mq):
    return [message.text for message in mq.receive("q", max_messages=9)]


def test_a_pause_and_its_end_reach_uncommitted_jobs(mq, own):
    mq.join(own).enqueue("q", "before", properties={"tenant": "a"})
    mq.pause_property("tenant", "a")
    own.commit()
    assert texts(mq) == []
    mq.join(own).enqueue("q", "during", properties={"tenant": "a"})
    mq.resume_property("tenant", "a")
    assert texts(mq) == ["before"]
    own.commit()
    assert mq.do(HasWork(queues=["q"]))
    assert texts(mq) == ["during"]


def test_maintenance_releases_the_jobs_of_every_pause_that_has_ended(mq, own):
    tenants = "abcdefgh"
    for tenant in tenants:
        mq.pause_property("tenant", tenant)
        mq.pause_task(tenant)
        mq.join(own).enqueue("q", tenant, subject=tenant, properties={"tenant": tenant})
    for tenant in "abcef":
        mq.resume_property("tenant", tenant)
    for task in "bcdefh":
        mq.resume_task(task)
    own.execute(f"DELETE FROM {mq.opened.location.schema}.mqlite_follow_ups")  # as version 0.5 may
    own.commit()
    mq.maintain()
    assert texts(mq) == [*"bcef"]
