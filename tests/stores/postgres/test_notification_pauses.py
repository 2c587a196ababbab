"""The pause between two notifications follows the current rate, whatever came before."""

import threading
from types import SimpleNamespace

from mqlite.stores.postgres.notifications import sender


def test_a_burst_does_not_leave_the_pause_long(monkeypatch):
    rates, pauses, stopped = [5000] * 6 + [100] * 3, [], threading.Event()
    connection = SimpleNamespace(execute=lambda *_: None, info=SimpleNamespace(backend_pid=1))
    outages = SimpleNamespace(disconnected_threads=set())
    notifier = sender.NotificationSender("a", "b", lambda work: work(connection), outages, stopped)

    def sleep(seconds):
        if not stopped.is_set():
            pauses.append(round(seconds * 1000))
            for _ in range(max(round(rates.pop(0) * seconds), 1)):
                notifier.wake_one_receiver(1)
        if not rates:
            stopped.set()

    monkeypatch.setattr(sender, "time", SimpleNamespace(sleep=sleep))
    notifier.wake_one_receiver(1)
    notifier.run()
    assert pauses == [2, 4, 8, 16, 20, 20, 20, 2, 2]
