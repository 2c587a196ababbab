"""One message or subscriber is in trouble. All other groups and subscribers still get their messages,
in order and without a dead letter.

A crash under `background` is left out, because it ends the process of all handlers.
"""

import runpy
from contextlib import ExitStack

import pytest

import mqlite
from support.patience import eventually, lines

PROGRAM = """
import os, pathlib, time
import mqlite

folder, workers, options = pathlib.Path(__file__).parent, mqlite.Workers(), {options}


def handle(name, given):
    values = given if options else [given]
    if name == "troubled":
        assert "raises" not in values
        if "crashes" in values:
            os._exit(1)
        while "hangs" in values and not (folder / "open-all").exists():
            time.sleep(0.05)
    with open(folder / name, "a") as file:
        file.write("".join(f"{{each}}\\n" for each in values))


for name in "troubled", "other":
    workers.subscriber(
        "t", name, type=str, expr='subject == ""', check_filter=True, update=False, timeout=2,
        max_delivery_count=3, retry_initial_delay=0, block_on_dead_letter=True, concurrency=2, **options,
    )(lambda given, *, name=name: handle(name, given))
"""
TROUBLES = {
    "raises": [mqlite.publication(json="raises", group_id="bad")],
    "hangs": [mqlite.publication(json="hangs", group_id="bad")],
    "crashes": [mqlite.publication(json="crashes", group_id="bad")],
    "undecodable": [mqlite.publication("{", group_id="bad")],
    "another release": [mqlite.publication(json="new", subject="new")] * 4000,
    "backlog": [mqlite.publication(json="more", group_id="bad")] * 1000,
}
BATCH = {"batch": 20, "batch_per_group": 5, "batch_wait": 0.05}


def on_file(host, trouble):
    """Releasing thousands of messages in time needs a whole core."""
    marks = [pytest.mark.realtime] if trouble == "another release" else []
    return pytest.param("file", host, trouble, marks=marks)


@pytest.mark.parametrize("options", [{}, BATCH], ids=["single", "batch"])
@pytest.mark.parametrize(
    ("store", "host", "trouble"),
    [
        *[on_file("worker", trouble) for trouble in TROUBLES],
        *[on_file("background", trouble) for trouble in TROUBLES if trouble != "crashes"],
        ("postgres", "worker", "raises"),
        ("postgres", "background", "undecodable"),
        ("http", "worker", "raises"),
    ],
)
def test_the_others_get_all_their_messages_in_order(site, host, trouble, options):
    (site.folder / "shop.py").write_text(PROGRAM.format(options=options))
    mq, workers = site.mq, runpy.run_path(str(site.folder / "shop.py"))["workers"]
    workers.prepare(mq)
    mq.subscribe("t", "troubled")
    mq.send_batch("t", TROUBLES[trouble])
    good = [f"g{group} {number}" for number in range(4) for group in range(6)]
    mq.publish_batch("t", [mqlite.publication(json=each, group_id=each[:2]) for each in good])
    with ExitStack() as stack:
        if host == "worker":
            site.start(app="shop:workers")
        else:
            stack.enter_context(workers.background(mq))
        stack.callback(site.open, "all")
        for name in "other", "troubled":
            eventually(lambda name=name: {*good} <= {*lines(site.folder / name)})
            handled = dict.fromkeys(lines(site.folder / name))
            assert "new" not in handled
            by_group = sorted((each for each in handled if each in good), key=lambda each: each[:2])
            assert by_group == sorted(good)
            assert {each.group_id for each in mq.peek(name, state="dead_lettered")} <= {"bad"}
