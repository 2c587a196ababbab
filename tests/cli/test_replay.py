"""The commands for a topic's history."""


def test_retain_subscribe_since_and_replay(cli, ok, mq, caplog):
    ok("topics", "create", "orders", "--retain", "7d")
    ok("topics", "create", "orders")
    assert "retain=604800s" in ok("topics", "list")
    ok("send", "orders", "placed")
    assert "state=retained" in ok("peek", "orders")
    ok("subscribe", "orders", "search", "--since", "7d")
    assert "reaches back only to" in caplog.text
    assert "replayed=true" in ok("receive", "search")
    assert "would_replay=1" in cli("replay", "search", "--since", "1h", "--dry-run").out
    replayed = cli("replay", "search", "--since", "1h")
    assert "replayed=1 history_from=" in replayed.out
    assert "reaches back only to" in replayed.err
    assert mq.stats("search").total == 1
    assert "mqlite replay search" in cli("redrive", "search", "--seq", "1").err + caplog.text
