"""Following the advice for a missing token connects an app."""

from contextlib import closing

import pytest

import mqlite


def test_the_advice_names_both_variables(monkeypatch):
    monkeypatch.setenv("MQLITE_TOKEN", "mqk_secret")
    monkeypatch.delenv("MQLITE_ENDPOINT", raising=False)
    with (
        mqlite.open(":memory:") as mq,
        mq.serving(tokens=["mqk_secret"]) as url,
    ):
        with (
            closing(mqlite.App(url)) as app,
            pytest.raises(mqlite.Unauthenticated, match="if MQLITE_ENDPOINT names this broker"),
        ):
            app.mq.list_queues()
        monkeypatch.setenv("MQLITE_ENDPOINT", url)
        with closing(mqlite.App(url)) as app:
            assert app.mq.list_queues() == []
