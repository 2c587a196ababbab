"""`limits set` says when a new period also changes a number that the user has not given."""

import json

import mqlite
from mqlite.cli import main


def test_the_command_prints_a_note_and_keeps_its_output(tmp_path, capsys):
    with mqlite.open(path := str(tmp_path / "mq.db")) as mq:
        mq.create_queue("q")
        mq.enqueue("q", limit=mqlite.limit("k", rate=500, quota=1000, per="1m"))
    command = "limits set k --rate 1 --per 1s --output json --db"
    assert main([*command.split(), path]) == 0
    printed = capsys.readouterr()
    assert json.loads(printed.out) == {"action": "limits-set", "key": "k"}
    assert "a rate of 1 and a quota of 1000 per 1s" in printed.err
    assert "mqlite limits set k --rate 60 --per 1m" in printed.err
