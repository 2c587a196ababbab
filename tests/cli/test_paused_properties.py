"""`mqlite tasks pause --prop`, and the listing of pauses."""

import json

import pytest


def test_a_property_is_paused_listed_and_resumed(mq, ok, cli):
    mq.create_queue("q")
    job = mq.enqueue("q", properties={"tenant": "a b=c"})
    mq.pause_task("t")
    pair = ("--prop", "tenant=a b=c")
    confirmation = 'ok: action=tasks-pause property=tenant value="a b=c" held=1\n'
    assert ok("tasks", "pause", *pair) == confirmation
    lines = [line.partition(" since=")[0] for line in ok("tasks", "paused").splitlines()]
    assert lines == ["t held=0", 'property "tenant=a b=c" held=1']

    as_json = cli("tasks", "paused", "--output", "json")
    assert [each["name"] for each in json.loads(as_json.out)] == ["t"]
    assert "--props" in as_json.err
    [listed] = json.loads(ok("tasks", "paused", "--props", "--output", "json"))
    assert (listed["name"], listed["value"], listed["held"]) == ("tenant", "a b=c", 1)

    assert "did you mean 'tenant'?" in cli("tasks", "resume", "--prop", "tenat=a b=c").err
    ok("tasks", "resume", *pair)
    assert ok("tasks", "paused", "--props") == "(no paused properties)\n"
    assert mq.get_job(job).state == "queued"


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        ("", "either a <task> or --prop"),
        ("t --prop a=b", "either a <task> or --prop"),
        ("--prop a", "takes k=v"),
        ("--prop a=b,a=c", "one k=v"),
        ("--prop a=b --prop a=c", "one k=v"),
    ],
)
def test_anything_but_one_task_or_property_is_refused(mq, cli, arguments, cause):
    for command in "resume", "pause":
        result = cli("tasks", command, *arguments.split())
        assert (result.code, cause in result.err) == (1, True), result
    assert mq.list_paused_tasks() == mq.list_paused_properties() == []


def test_a_monitor_lists_paused_tasks_and_sees_no_value(mq, cli):
    mq.pause_task("t")
    mq.pause_property("tenant", "acme")
    with mq.serving(tokens=["mqk_admin"], monitor_tokens=["mqk_monitor"]) as url:
        result = cli("tasks", "paused", "--endpoint", url, "--token", "mqk_monitor")
    assert (result.code, result.out.split()[0], "acme" in result.out) == (0, "t", False)
    assert "may not list paused properties" in result.err
