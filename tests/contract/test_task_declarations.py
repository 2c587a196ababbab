"""What the model of deploys leaves out: renames, removals, access keys and programs that share names."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from itertools import combinations, product

import pytest

import mqlite
from mqlite.requests.activity import Heartbeat
from mqlite.requests.base import run_requests
from mqlite.requests.declaring import StoreDeclarations
from mqlite.types.activity import WorkerReport
from mqlite.types.declarations import Declared

TWO, THREE, FOUR = (f"0 {hour} 1 1 *" for hour in (2, 3, 4))


@pytest.fixture
def mq(world):
    if "async" in world.way:
        pytest.skip("an app takes a sync handle")
    return world.mq


def build(mq, lock_duration=None, function=lambda: None, **options):
    app = mqlite.App(mq, lock_duration=lock_duration)
    app.task(lambda job: None, name="alert", queue=options.get("queue", "default"))
    app.task(function, **{"name": "nightly"} | options)
    return app


def start(mq, id, *, beats=True, **options):
    """Starts a worker, and returns the function that sends its heartbeats."""
    workers = build(mq, **options)._build_workers()
    run_requests(mq, workers.establish(mq))
    report = WorkerReport(
        id=id,
        declaration_digests=[*workers._report.digests],
        periodic_tasks=[*workers._report.periodic_tasks],
    )

    def beat(stopped=False):
        mq.do(Heartbeat(worker=report, stopped=stopped))

    if beats:
        beat()
    return beat


def schedules(mq):
    return [(each.name, each.cron, each.paused) for each in mq.list_schedules()]


def move_to(mq, name, cron):
    mq.update_schedule(name, cron=cron, job=mqlite.job("default", b"{}", subject=name))


def differences(mq):
    return [each for each in mq.status().warnings if "differs from" in each]


def test_a_rename_and_its_rollback_keep_one_schedule_with_its_operators_changes(mq):
    old = start(mq, "old", cron=TWO)
    move_to(mq, "nightly", FOUR)
    mq.pause_schedule("nightly")
    new = start(mq, "new", name="daily", aliases="nightly", cron=TWO)
    old(stopped=True)
    old = start(mq, "restarted", cron=TWO)
    assert schedules(mq) == [("daily", FOUR, True)]
    new(stopped=True)
    old()
    assert schedules(mq) == [("nightly", FOUR, True)]
    assert [each.split(" differs")[0] for each in differences(mq)] == ["task 'nightly'"]
    start(mq, "again", name="daily", aliases="nightly", cron=TWO)
    assert schedules(mq) == [("daily", FOUR, True)]


def test_a_first_heartbeat_restores_a_rename(mq):
    build(mq, cron=TWO).prepare()
    new = start(mq, "new", name="daily", aliases="nightly", cron=THREE, beats=False)
    start(mq, "old", cron=TWO)
    new()
    assert schedules(mq) == [("daily", THREE, False)]


def test_a_release_that_still_has_an_alias_does_not_undo_a_later_one(mq):
    build(mq, cron=TWO).prepare()
    build(mq, name="daily", aliases="nightly", cron=THREE).prepare()
    start(mq, "newest", name="daily", cron=FOUR)
    build(mq, name="daily", aliases="nightly", cron=THREE).prepare()
    assert schedules(mq) == [("daily", FOUR, False)]
    build(mq, cron=TWO).prepare()
    assert ("daily", FOUR, False) in schedules(mq)


def prepare(mq, **tasks):
    app = mqlite.App(mq)
    for name, options in tasks.items():
        app.task(lambda: None, name=name, **options)
    app.prepare()


@pytest.mark.parametrize("cron", [TWO, FOUR])
def test_a_former_alias_that_is_a_task_again_leaves_the_renamed_task_alone(mq, cron):
    prepare(mq, report={"cron": TWO})
    prepare(mq, daily={"cron": THREE, "aliases": "report"})
    prepare(mq, daily={"cron": THREE}, report={"cron": cron})
    assert schedules(mq) == [("daily", THREE, False), ("report", cron, False)]


def test_the_rollback_of_a_merge_restores_each_schedule(mq):
    separate = {"a": {"cron": TWO}, "b": {"cron": THREE}}
    prepare(mq, **separate)
    prepare(mq, c={"cron": FOUR, "aliases": ["a", "b"]})
    assert schedules(mq) == [("c", FOUR, False)]
    prepare(mq, **separate)
    assert schedules(mq) == [("a", TWO, False), ("b", THREE, False)]


def test_a_pause_survives_a_rollback_that_lacks_the_schedule_but_not_its_removal(mq):
    for options in {}, {"cron": TWO}:
        prepare(mq, report=options)
    mq.pause_schedule("report")
    for options in {}, {}, {"cron": TWO}:
        prepare(mq, report=options)
    assert schedules(mq) == [("report", TWO, True)]
    for options in {"aliases": "other"}, {"cron": THREE}:
        prepare(mq, report=options)
    assert schedules(mq) == [("report", THREE, False)]


def test_an_old_restart_restores_what_a_deploy_has_removed_while_it_runs(mq):
    old = start(mq, "old", cron=TWO, on_failure="alert")
    new = start(mq, "new")
    assert schedules(mq) == [("nightly", TWO, False)]
    old(stopped=True)
    new()
    assert schedules(mq) == []
    restarted = start(mq, "restarted", cron=TWO, on_failure="alert")
    new()
    assert schedules(mq) == [("nightly", TWO, False)]
    restarted(stopped=True)
    new()
    assert (schedules(mq), differences(mq)) == ([], [])


def test_the_only_scheduling_worker_gets_its_schedule_back_with_its_pause(mq, caplog):
    scheduling = start(mq, "scheduling", cron=TWO)
    other = start(mq, "other")
    mq.pause_schedule("nightly")
    scheduling(stopped=True)
    other()
    assert schedules(mq) == []
    start(mq, "restarted", cron=TWO)
    other()
    assert schedules(mq) == [("nightly", TWO, True)]
    assert "schedule nightly is paused" in caplog.text


def test_a_moved_task_gets_no_second_schedule(mq):
    def create(task, name, tenant, **options):
        mq.create_schedule(name, cron=TWO, job=task.using(**options).job(tenant))

    def declare(queue):
        app = mqlite.App(mq, queues=["default", "batch", "eu"])
        task = app.task(lambda tenant: None, name="digest", queue=queue)
        app.prepare()
        return task

    old = declare("default")
    for name in "digest-7", "other call":
        create(old, name, 7)
    new = declare("batch")
    with pytest.raises(mqlite.NameConflict, match="queue 'default' has a schedule 'digest-7'"):
        create(new, "digest-7", 7)
    with pytest.warns(UserWarning, match="so both run"):
        create(new, "other call", 8)
    with pytest.warns(UserWarning, match="so both run"):
        create(new, "digest-7", 7, queue="eu")  # A site may have one name for each region.
    for queue in "default", "eu":
        mq.delete_schedule("digest-7", queue=queue)
    for _ in range(2):
        create(new, "digest-7", 7)
    assert [each.queue for each in mq.list_schedules() if each.name == "digest-7"] == ["batch"]


@pytest.mark.filterwarnings("ignore:.*so both run")
def test_a_region_may_get_its_schedule_before_the_declared_queue(mq):
    app = mqlite.App(mq, queues=["default", "eu"])
    task = app.task(lambda: None, name="clean")
    app.prepare()
    for queue in "eu", "default":
        mq.create_schedule("clean", cron=TWO, job=task.using(queue=queue).job())
    assert [each.queue for each in mq.list_schedules()] == ["default", "eu"]


def test_a_restarted_worker_with_other_parameters_restores_its_schedule(mq):
    start(mq, "first", cron=TWO)(stopped=True)
    start(mq, "other", function=lambda day="": None)
    assert schedules(mq) == []
    start(mq, "second", cron=TWO)
    assert schedules(mq) == [("nightly", TWO, False)]


def test_a_schedule_stays_for_a_worker_with_other_parameters_than_a_canary(mq):
    worker = start(mq, "worker", cron=TWO)
    canary = start(mq, "canary", cron=TWO, function=lambda day="": None)
    other = start(mq, "other")
    canary(stopped=True)
    other()
    assert schedules(mq) == [("nightly", TWO, False)]
    worker(stopped=True)
    other()
    assert schedules(mq) == []


def test_other_programs_with_the_same_names_change_nothing(mq):
    start(mq, "worker", cron=TWO, lock_duration="2m")(stopped=True)
    for _ in range(3):
        build(mq, queue="theirs").prepare()
        worker = start(mq, f"worker {_}", cron=TWO, lock_duration="2m")
        build(mq).prepare()  # A program that only enqueues the task.
        build(mq, function=lambda day="": None).prepare()
        worker(stopped=True)
        assert schedules(mq) == [("nightly", TWO, False)]
    assert mq.list_queues()[0].config.lock_duration_ms == 120_000


def test_a_lease_that_is_no_longer_declared_stays(mq):
    build(mq, lock_duration="2m").prepare()
    mq.update_queue("default", lock_duration="5m")
    [line] = differences(mq)
    assert "lock_duration_ms (stored 300000, declared 120000)" in line
    build(mq).prepare()
    assert (mq.list_queues()[0].config.lock_duration_ms, differences(mq)) == (300_000, [])


def test_status_names_a_deleted_schedule_only_while_its_worker_lives(mq):
    beat = start(mq, "worker", cron=TWO)
    mq.update_schedule("nightly", cron=TWO, body="an operator's secret")
    [line] = differences(mq)
    assert ("message" in line, "secret" in line) == (True, False)
    mq.delete_schedule("nightly")
    assert f"cron (stored None, declared {TWO!r})" in differences(mq)[0]
    beat(stopped=True)
    assert differences(mq) == []


def test_declarations_are_deleted_with_their_queue(world, mq):
    build(mq, cron=TWO, lock_duration="2m").prepare()
    mq.delete_queue("default")
    assert world.rows("SELECT name FROM mqlite_declarations") == []


def test_concurrent_first_starts_agree(world, mq):
    apps = [build(mq, cron=TWO, on_failure="alert") for _ in range(4)]
    with ThreadPoolExecutor(4) as pool:
        [*pool.map(mqlite.App.prepare, apps)]
    assert (schedules(mq), mq.list_schedules()[0].version) == ([("nightly", TWO, False)], 1)


@pytest.mark.parametrize(
    "declared",
    [
        Declared("queue", "default", "default", {"colour": 1}),
        Declared("queue", "default", "default", {"lock_duration_ms": "long"}),
        Declared("task", "nightly", "default", {"schedule": 1}),
        Declared("task", "", "default"),
        Declared("subscription", "billing", "orders", {"expr": ""}),
    ],
)
def test_an_invalid_declaration_is_refused(mq, declared):
    with pytest.raises(mqlite.InvalidArgument):
        mq.do(StoreDeclarations(declarations=[declared]))
    assert differences(mq) == []


@pytest.fixture
def connect(mq):
    handles = []

    def connect(*permissions):
        key = mq.create_key(mqlite.generate_key_id(), name="w", permissions=permissions)
        handles.append(mqlite.connect(mq.base_url, token=key.token))
        return handles[-1]

    yield connect
    for each in handles:
        each.close()


@pytest.mark.parametrize("way", ["http"])
def test_a_key_without_manage_changes_only_what_an_administrator_has_prepared(mq, connect, caplog):
    weak, old, new = connect("send", "listen"), {"cron": TWO}, {"cron": THREE, "lock_duration": 60}
    for release in old, new:
        build(mq, **release).prepare()
    start(weak, "old", **old)(stopped=True)
    assert schedules(mq) == [("nightly", THREE, False)]
    assert "may not manage schedules" in caplog.text

    new_worker = start(weak, "new", **new)
    build(mq, **old).prepare()
    old_worker = start(weak, "rollback", **old)
    assert schedules(mq) == [("nightly", THREE, False)]
    new_worker(stopped=True)
    old_worker()
    assert schedules(mq) == [("nightly", TWO, False)]

    start(weak, "unprepared", cron=FOUR, lock_duration=120)
    assert mq.list_queues()[0].config.lock_duration_ms == 60_000
    build(mq, cron=FOUR, lock_duration=120).prepare()
    assert schedules(mq) == [("nightly", FOUR, False)]
    assert mq.list_queues()[0].config.lock_duration_ms == 120_000


@pytest.mark.parametrize("way", ["http"])
@pytest.mark.parametrize("is_prepared", [False, True])
@pytest.mark.parametrize("restarts", [False, True])
def test_a_replaced_declaration_does_not_get_the_administrators_permissions(
    mq, connect, is_prepared, restarts
):
    weak, new = connect("listen"), {"cron": THREE, "lock_duration": 120}
    administrator = build(mq, cron=TWO, lock_duration=60)
    administrator.prepare()
    beat = start(weak, "new", beats=False, **new)
    if is_prepared:
        build(mq, **new).prepare()
        start(weak, "second", beats=False, **new)
    administrator.prepare()
    if restarts:
        start(weak, "restarted", **new)
    else:
        beat()
    assert schedules(mq) == [("nightly", THREE if is_prepared else TWO, False)]
    assert mq.list_queues()[0].config.lock_duration_ms == (120_000 if is_prepared else 60_000)


@pytest.mark.parametrize("way", ["http"])
def test_a_declaration_that_its_history_has_dropped_gets_no_more_permissions(mq, connect):
    weak = connect("listen")
    build(mq, lock_duration=60).prepare()
    before = mq.list_queues()[0].config
    names = ("default_ttl_ms", "dlq_max_count", "dlq_max_bytes", "dlq_max_age_ms")
    values = dict.fromkeys((*names, "max_delivery_count"), 5000) | {"lock_duration_ms": 60_000}
    declared = Declared("queue", "default", "default", values)
    report = WorkerReport(id="weak", declaration_digests=[declared.digest])
    weak.do(StoreDeclarations(declarations=[declared]))
    weak.do(Heartbeat(worker=report))
    for part in combinations(values.items(), 3):  # These wait, and fill the history.
        weak.do(
            StoreDeclarations(declarations=[Declared("queue", "default", "default", dict(part))])
        )
    weak.do(StoreDeclarations(declarations=[declared]))
    weak.do(Heartbeat(worker=report, stopped=True))
    build(mq, lock_duration=60).prepare()
    weak.do(StoreDeclarations(declarations=[declared]))
    assert mq.list_queues()[0].config == before


@pytest.mark.parametrize("way", ["http"])
def test_a_rollback_undoes_a_rename_whatever_workers_without_manage_have_started(mq, connect):
    weak = connect("listen")
    for number, starts in enumerate(e for count in range(4) for e in product((0, 1), repeat=count)):
        old, new = f"nightly{number}", f"daily{number}"
        releases = {"name": old, "cron": TWO}, {"name": new, "aliases": old, "cron": TWO}
        for release in releases:
            build(mq, **release).prepare()
        for index in starts:
            build(weak, **releases[index]).prepare()
        assert {old, new} & {name for name, *_ in schedules(mq)} == {new}, starts
        build(mq, **releases[0]).prepare()
        assert {old, new} & {name for name, *_ in schedules(mq)} == {old}, starts


@pytest.mark.parametrize("way", ["http"])
def test_a_key_without_manage_cannot_make_a_new_task_look_like_a_rollback(mq, connect):
    weak, renamed = connect("listen"), {"name": "daily", "aliases": "nightly", "cron": TWO}
    build(mq, **renamed).prepare()
    for minute in range(21):
        build(weak, cron=f"{minute} 5 1 1 *").prepare()
    for options in {"cron": FOUR}, renamed, {"cron": THREE}:
        build(weak, **options).prepare()
    build(mq, cron=FOUR).prepare()
    assert schedules(mq) == [("daily", TWO, False), ("nightly", FOUR, False)]


@pytest.mark.parametrize("way", ["http"])
def test_an_alias_from_a_key_without_manage_removes_no_other_schedule(mq, connect):
    build(mq, cron=TWO).prepare()
    build(mq, name="other", queue="theirs", cron=FOUR).prepare()
    before = schedules(mq)
    build(connect("listen"), aliases="other", cron=TWO).prepare()
    build(mq, cron=TWO).prepare()
    assert (len(before), schedules(mq)) == (2, before)


@pytest.mark.parametrize("way", ["http"])
@pytest.mark.parametrize("permission", ["send", "listen"])
def test_a_key_that_may_not_store_a_handler_starts_once_it_is_stored(
    mq, connect, caplog, permission
):
    app = build(connect(permission), cron=TWO, on_failure="alert", lock_duration=60)
    with pytest.raises(mqlite.PermissionDenied, match="on_failure of task nightly"):
        app.prepare()
    build(mq, cron=TWO, on_failure="alert", lock_duration=60).prepare()
    caplog.clear()
    app.prepare()
    assert "may not" not in caplog.text
