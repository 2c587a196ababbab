"""Events next to 0.5.0."""

import pytest

import mqlite
from contract.test_job_events import emit, running, values
from released import test_additions
from released.test_additions import remove_additions, rows
from released.test_blocking import run_in_0_5

url = test_additions.url


@pytest.mark.slow
@pytest.mark.parametrize("url", ["file", "postgres"], indirect=True)
def test_0_5_keeps_moves_and_erases_events(url, tmp_path):
    with mqlite.open(url) as mq:
        mq.create_queue("q")
        for name in ("kept", "moved", "deleted"):
            emit(mq, message := running(mq, name, properties={"name": name}), name)
            message.reject() if name == "moved" else message.complete()
        emit(mq, running(mq, "running", properties={"name": "deleted"}), "running")
        code = """
            mq.create_queue("other")
            mq.redrive("q", target="other")
            assert mq.get_job("moved").queue == "other"
            mq.delete_matching(properties={"name": "deleted"}, jobs_only=True)
            mq.maintain()
            assert mq.examine() == []
        """
        run_in_0_5(tmp_path, url, code)
        assert [values(mq, name) for name in ("kept", "moved", "running")] == [
            ["kept"],
            ["moved"],
            [],
        ]
        # The erased row of the running job remains until its worker has seen it.
        assert rows(url, "SELECT count(*) FROM mqlite_task_events") == [(3,)]


@pytest.mark.parametrize("url", ["file", "postgres"], indirect=True)
def test_the_command_works_on_the_previous_schema(url, capsys):
    with mqlite.open(url) as mq:
        mq.create_queue("q")
        running(mq).complete()
    remove_additions(url)
    assert test_additions.main(["jobs", "events", "job", "--db", url]) == 0
    assert capsys.readouterr().out == "(no events)\n"
