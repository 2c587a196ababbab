"""A relative path in a Celery URL keeps its meaning after `chdir`."""

from concurrent.futures import ThreadPoolExecutor

from celery import Celery

import mqlite
from mqlite.integrations.celery.database import close_databases

URL = "mqlite+sqlite:///jobs.db"


def test_each_app_keeps_the_directory_in_which_it_was_created(tmp_path, monkeypatch):
    apps = {}
    for name in "one", "two ;%41", "elsewhere":
        (tmp_path / name).mkdir()
        monkeypatch.chdir(tmp_path / name)
        apps[name] = Celery(name, broker=URL, backend=URL, set_as_current=False)
    del apps["elsewhere"]

    def use(app):
        app.backend.store_result(app.send_task("t").id, 1, "SUCCESS")

    for app in apps.values():
        with app, ThreadPoolExecutor(1) as thread:
            use(app)
            thread.submit(use, app).result()
    close_databases()
    assert not [*(tmp_path / "elsewhere").iterdir()]
    for name in apps:
        with mqlite.open(tmp_path / name / "jobs.db") as mq:
            assert len(mq.peek("celery")) == 2
