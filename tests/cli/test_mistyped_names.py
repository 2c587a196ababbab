"""Every command that changes something, and its Python call, with a mistyped name."""

import json
import shlex
import sys

import pytest

import mqlite
from mqlite.cli import COMMAND_GROUPS
from mqlite.requests import task_facts

QUEUE, TOPIC, TASK, SCHEDULE = (
    f"did you mean {name!r}?" for name in ("orders", "events", "documents.page", "nightly")
)
MISSING = "does not exist"
FILTERS = [
    ("--task page", {"task": "page"}, TASK, 0),
    ("--queue ordrs", {"queue": "ordrs"}, QUEUE, 1),
    ("--prop tenant=Acme", {"properties": {"tenant": "Acme"}}, "did you mean 'acme'?", 0),
    ("--prop tennant=acme", {"properties": {"tennant": "acme"}}, "did you mean 'tenant'?", 0),
    ("--workflow x", {"workflow": "x"}, MISSING, 0),
    ("--group 0123456789ab", {"group": "0123456789ab"}, "matched nothing", 0),
]


def call(method, /, *args, **kwargs):
    return lambda mq: getattr(mq, method)(*args, **kwargs)


# Each row has a command, its Python call, what both say, and the exit code.
CASES = [
    ("bulk retry --state canceled", call("retry_matching", state="canceled"), "by its id", 0),
    ("send ordrs x", call("send", "ordrs", "x"), QUEUE, 1),
    ("schedule ordrs x --at 1h", call("send", "ordrs", "x", delay="1h"), QUEUE, 1),
    ("receive ordrs", call("receive", "ordrs"), QUEUE, 1),
    ("receive-deferred ordrs --seq 1", call("receive_deferred", "ordrs", [1]), QUEUE, 1),
    ("deliver-now ordrs --seq 1", call("deliver_now", "ordrs", [1]), QUEUE, 1),
    ("cancel ordrs 1", call("cancel", "ordrs", 1), QUEUE, 1),
    *[
        (f"{verb} ordrs 1 token", call(verb, "ordrs", 1, "token"), "does not hold a live lease", 1)
        for verb in ("complete", "abandon", "release", "reject", "defer")
    ],
    ("renew ordrs 1 token", call("renew", "ordrs", 1, "token"), QUEUE, 1),
    ("delete-queue ordrs", call("delete_queue", "ordrs"), QUEUE, 1),
    ("pause ordrs", call("pause_queue", "ordrs"), QUEUE, 1),
    ("resume ordrs", call("resume_queue", "ordrs"), QUEUE, 1),
    ("redrive ordrs", call("redrive", "ordrs"), QUEUE, 1),
    (
        "update-message ordrs --seq 1 --body x",
        call("update_message", "ordrs", 1, body="x"),
        QUEUE,
        1,
    ),
    ("replay ordrs --since 1h", call("replay", "ordrs", since="1h"), QUEUE, 1),
    ("erase --queue ordrs --group-id 7", call("erase", queue="ordrs", group_id="7"), QUEUE, 1),
    ("purge-dlq ordrs --all", call("purge", "ordrs"), QUEUE, 1),
    ("jobs enqueue ordrs x", call("enqueue", "ordrs"), QUEUE, 1),
    ("publish evnts x", call("publish", "evnts", "x"), TOPIC, 1),
    ("cancel-message evnts x", call("cancel_message", "evnts", "x"), TOPIC, 1),
    ("unsubscribe events audt", call("unsubscribe", "events", "audt"), "mean 'audit'?", 1),
    ("delete-subscription events audt", call("unsubscribe", "events", "audt"), "mean 'audit'?", 1),
    *[
        (f"topics {verb} evnts", call(f"{verb}_topic", "evnts"), TOPIC, 1)
        for verb in ("delete", "pause", "resume")
    ],
    *[
        (f"schedules {verb} nigthly", call(f"{verb}_schedule", "nigthly"), SCHEDULE, 1)
        for verb in ("delete", "pause", "resume", "run")
    ],
    (
        "schedules update night --cron @daily",
        call("update_schedule", "night", cron="@daily"),
        SCHEDULE,
        1,
    ),
    (
        "schedules create x --queue ordrs --cron @daily",
        call("create_schedule", "x", queue="ordrs", cron="@daily"),
        QUEUE,
        1,
    ),
    ("tasks pause page", call("pause_task", "page"), TASK, 0),
    ("tasks resume page", call("resume_task", "page"), TASK, 0),
    ("limits set page --pause", call("set_limit", "page", paused=True), TASK, 0),
    ("limits reset page", call("reset_limit", "page"), TASK, 0),
    ("jobs signal x go", call("signal_job", "x", "go"), MISSING, 1),
    ("jobs retry x", call("retry_job", "x"), MISSING, 1),
    ("jobs rerun x", call("rerun_job", "x"), MISSING, 1),
    ("jobs cancel x", call("cancel_job", "x"), MISSING, 1),
    ("jobs update x --priority 1", call("update_job", "x", priority=1), MISSING, 1),
    ("workers drain x", call("drain_worker", "x"), MISSING, 1),
    (f"key revoke --id {'0' * 32}", call("revoke_key", "0" * 32), MISSING, 1),
    *[
        (f"bulk {verb} {flags}", call(f"{verb.split()[0]}_matching", **filters, **more), text, code)
        for verb, more in {
            "retry": {},
            "cancel": {},
            "delete": {},
            "update --priority 1": {"priority": 1},
        }.items()
        for flags, filters, text, code in FILTERS
    ],
]
TAKE_NO_EXISTING_NAME = {
    *("create-queue", "subscribe", "create-subscription", "topics create", "key create"),
    *("serve", "worker", "demo", "migrate", "vacuum", "version", "help", "broadcast"),
    "healthcheck",
}


@pytest.mark.slow
def test_each_change_says_that_it_matched_nothing(mq, cli, caplog):
    mq.create_queue("orders")
    mq.subscribe("events", "audit")
    mq.create_schedule("nightly", queue="orders", cron="0 0 29 2 *")
    limit = mqlite.limit("documents.page", concurrency=1)
    mq.enqueue("orders", subject="documents.page", properties={"tenant": "acme"}, limit=limit)
    mq.pause_task("documents.page")
    mq.set_limit("documents.page", concurrency=2)
    assert caplog.text == ""

    wrong = []
    for command, python_call, text, code in CASES:
        result = cli(*shlex.split(command))
        caplog.clear()
        try:
            python_call(mq)
            said = caplog.text
        except mqlite.MqliteError as error:
            said = str(error)
        if (result.code, result.err.count(text), text in result.out, text in said) != (
            code,
            1,
            0,
            1,
        ):
            wrong.append((command, result, said))
        mq.resume_task("page"), mq.reset_limit("page")
    assert wrong == []
    assert TASK in cli("jobs", "list", "--task", "page").err


def test_the_table_has_every_command_that_changes_something():
    entries = [entry for group in COMMAND_GROUPS.values() for entry in group]
    names = {entry.name for entry in entries if entry.database_use not in ("inspects", "lists")}
    covered = {name for name in names for case in CASES if case[0].startswith(f"{name} ")}
    assert names - covered == TAKE_NO_EXISTING_NAME, (
        'list it here, or give it database_use="inspects" if it only reads'
    )


def test_commands_know_the_aliases_and_secrets_of_a_task(ok, cli, tmp_path, monkeypatch):
    (tmp_path / "renamed.py").write_text(
        "import mqlite, pydantic\napp = mqlite.App()\n@app.task(aliases=['old.send'])\n"
        "def send(token: pydantic.SecretStr | None = None, note: str = ''): ..."
    )
    monkeypatch.syspath_prepend(tmp_path)
    with_app = ("--app", "renamed:app")
    assert ok("tasks", "list", *with_app) == "renamed.send queues=default aliases=old.send\n"
    app = sys.modules["renamed"].app
    app.prepare()
    job = app.mq.enqueue("default", subject="old.send")
    app.close()
    assert "held=1" in ok("tasks", "pause", "renamed.send", *with_app)

    del sys.modules["renamed"]
    monkeypatch.setattr(task_facts, "DECLARED", {})  # as in a process without the application
    assert "mqlite tasks resume old.send" in cli("tasks", "resume", "renamed.send").err
    assert "mqlite tasks pause renamed.send" in cli("tasks", "pause", "old.send").err
    assert "under the name 'old.send'" in cli("bulk", "cancel", "--task", "renamed.send").err
    [listed] = json.loads(ok("tasks", "list", "--output", "json"))
    assert (listed["name"], listed["paused"], listed["counts"]) == (
        "old.send",
        True,
        {"deferred": 1},
    )
    ok("jobs", "update", job.id, "--kwargs", '{"token": "hunter2", "note": "shown"}')
    assert '{"token":"**********","note":"shown"}' in ok("jobs", "show", job.id)


@pytest.mark.parametrize("path", ["order-events/audit", "order-events/subscriptions/audit"])
def test_a_path_with_a_topic_suggests_the_subscription(mq, cli, path):
    mq.subscribe("order-events", "audit")
    with pytest.raises(mqlite.NotFound, match=r"did you mean 'audit'\?"):
        mq.receive(path)
    assert "did you mean 'audit'?" in cli("receive", path).err


def test_a_mistyped_name_with_a_slash_still_suggests_the_whole_name(mq):
    mq.create_queue("europe/jobs")
    mq.create_queue("jobs")
    with pytest.raises(mqlite.NotFound, match="'europe/jobs'"):
        mq.receive("eurpe/jobs")


@pytest.mark.parametrize("first_is_topic", [False, True])
def test_a_slash_suggests_no_subscription_of_another_topic(mq, first_is_topic):
    (mq.create_topic if first_is_topic else mq.create_queue)("events")
    mq.create_queue("events/mails")
    mq.subscribe("users", "mail")
    with pytest.raises(mqlite.NotFound, match="did you mean 'events/mails'"):
        mq.receive("events/mail")
