"""`mqlite jobs rerun`."""

import json

import pytest

import mqlite
from contract.test_steps import ask
from mqlite.requests.resumable import SaveCheckpoint


@pytest.fixture(autouse=True)
def _(database):
    with mqlite.open(database) as mq:
        mq.create_queue("q")
        mq.enqueue("q", '{"kwargs":{"to":"Bern"}}', id="old")
        mq.enqueue("q", "{}", id="private", keep_arguments=False)
        for message in mq.receive("q", max_messages=2):
            for name in ("charge", "ship"):
                ask(mq, SaveCheckpoint, message, kind="step", name=name)
            message.complete()


def test_both_jobs_name_each_other(ok):
    command = ("jobs", "rerun", "old", "--id=new", "--from-step=ship", '--kwargs={"to": "Basel"}')
    assert ok(*command) == "ok: action=jobs-rerun id=new state=queued\n"
    assert ok(*command).endswith(" duplicate=true\n")
    assert "\nreruns       new\n" in ok("jobs", "show", "old")
    shown = ok("jobs", "show", "new")
    assert "\nrerun-of     old\n" in shown
    assert ("Basel" in shown, "charge" in shown, "ship" in shown) == (True, True, False)
    assert json.loads(ok("jobs", "rerun", "old", "--output=json"))["rerun_of"] == "old"


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (["old", "--from-step=pack"], "no stored step 'pack'; it has 'charge', 'ship'"),
        (["old", "--kwargs={"], "--kwargs must be JSON"),
        (["old", "--kwargs=[]"], "kwargs must be a dict"),
        (["old", "--resume", "--dry-run"], "continues only a canceled job"),
        (["private"], "were not kept"),
        (["nobody"], "does not exist"),
    ],
)
def test_a_refusal_names_its_cause(cli, arguments, text):
    result = cli("jobs", "rerun", *arguments)
    assert (result.code, result.out) == (1, "")
    assert text in result.err


@pytest.mark.costly
def test_the_app_tells_which_arguments_are_needed(process, tmp_path, database, monkeypatch):
    (tmp_path / "shop.py").write_text(
        "import mqlite\napp = mqlite.App()\n@app.task(name='pay')\ndef pay(card, cents=0): ...\n"
    )
    monkeypatch.chdir(tmp_path)
    with mqlite.open(database) as mq:
        mq.cancel_job(mq.enqueue("q", "{}", id="paid", subject="pay", keep_arguments=False))
    command = ("jobs", "rerun", "paid", '--kwargs={"card": "4242"}')
    refused, unchecked = process(*command, "--app=shop:app"), process(*command)
    assert (refused.returncode, unchecked.returncode) == (1, 0)
    assert "needs 'cents' in kwargs" in refused.stderr
    assert "lacks any lost one" in unchecked.stderr


def test_the_command_says_which_completed_steps_run_again(cli, ok):
    command = ("jobs", "rerun", "old", "--keep=ship")
    said = "completed steps that run again: charge\n"
    assert ok(*command, "--dry-run") == f"kept steps: ship\n{said}dry run: nothing was enqueued\n"
    assert json.loads(ok(*command, "--dry-run", "--output=json"))["repeated"] == ["charge"]
    assert "reruns" not in ok("jobs", "show", "old")
    assert said in cli(*command).err
    assert said in cli(*command, "--output=json").err
