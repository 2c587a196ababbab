"""A new process takes the same branches, although it has yet to create or import an error's classes."""

import os
import subprocess
import sys

import pytest

LIBRARY = """
def __getattr__(name):
    if name != "Late":
        raise AttributeError(name)
    from late_errors import Late
    return Late
"""
SERVICE = """
import functools, boto3, stripe, mqlite, lazy_library
from botocore.stub import Stubber
from mqlite import current_task, testing

app, calls = mqlite.App(retries=0, strict_steps=True), []
session = functools.partial(boto3.Session, "dummy", "dummy", region_name="us-east-1")
shared = session()
client = functools.cache(shared.client)
CODE = "ResourceNotFoundException"

def fail_in(get_client, operation, code):
    with Stubber(get_client()) as stubber:
        stubber.add_client_error(operation, code)
        getattr(get_client(), operation)()

def step(name, fn, *args):
    current_task().step(name, lambda: [calls.append(name), fn(*args)])

def other_service():
    client("kinesis").exceptions
    try:
        step("service", fail_in, lambda: client("dynamodb"), "list_tables", CODE)
    except client("kinesis").exceptions.ResourceNotFoundException:
        return "wrong service"
    except client("dynamodb").exceptions.ResourceNotFoundException as error:
        return [type(error) is client("dynamodb").exceptions.from_code(CODE), str(error)]

def resource_of_a_new_session():
    client("s3").exceptions
    s3 = session().resource("s3").meta.client
    try:
        step("resource", fail_in, lambda: s3, "list_buckets", "NoSuchBucket")
    except s3.exceptions.NoSuchKey:
        return "wrong code"
    except s3.exceptions.NoSuchBucket as error:
        return error.response["Error"]["Code"]

def decline():
    intent = {"id": "pi_1", "object": "payment_intent"}
    body = {"error": {"decline_code": "lost_card", "payment_intent": intent}}
    raise stripe.CardError("declined", None, "card_declined", json_body=body)

def nested_object():
    try:
        step("card", decline)
    except stripe.CardError as error:
        intent = error.error.payment_intent
        assert "lost_card" in f"{error.error}"
        return [error.error.decline_code, intent and intent.id, intent["id"], repr(error)]

def be_late():
    raise lazy_library.Late

def lazy_class():
    try:
        step("late", be_late)
    except lazy_library.Late:
        return "late"
    except Exception:
        return "wrong class"

def declare(handle):
    @app.task(name=handle.__name__)
    def flow():
        seen = handle()
        first = current_task().step("seen", lambda: seen)
        current_task().wait_signal("go")
        assert seen == first and "wrong" not in seen, seen
    return flow

flows = [*map(declare, [other_service, resource_of_a_new_session, nested_object, lazy_class])]
with testing.open_file("jobs.db") as mq, testing.open_app(app, mq):
    jobs = [flow.using(id=flow.name).enqueue() for flow in flows]
    for job in jobs:
        if job.duplicate:
            job.signal("go")
    testing.work(app)
    print(*{job.status().error or job.status().state for job in jobs}, *calls)
"""


@pytest.mark.slow
def test_handlers_match_and_read_the_same_in_a_new_process(tmp_path):
    (tmp_path / "lazy_library.py").write_text(LIBRARY)
    (tmp_path / "late_errors.py").write_text("class Late(Exception): pass")
    env = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
    env |= {"AWS_EC2_METADATA_DISABLED": "true", "AWS_CONFIG_FILE": os.devnull}
    first, second = (
        subprocess.check_output([sys.executable, "-c", SERVICE], cwd=tmp_path, env=env, text=True)
        for _ in range(2)
    )
    assert (first, second) == ("blocked service resource card late\n", "completed\n")
