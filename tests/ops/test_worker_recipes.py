"""ops/worker: the recipes agree with each other and with the code, and their commands run."""

import json
import os
import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

import mqlite
from mqlite.durations import parse_duration
from ops.test_deployment import OPS, pod
from ops.test_systemd import complaints_about
from support import postgres
from support.patience import PATIENCE_S, eventually

FOLDER = OPS / "worker"
BIN = Path(sys.executable).parent
STOP_HOOKS_S = 10
TASKS = """
import os, pathlib, time
import mqlite

app = mqlite.App(os.environ["DATABASE_URL"])

@app.task
def hold():
    pathlib.Path("started").touch()
    while not pathlib.Path("released").exists():
        time.sleep(0.01)
"""


def unit(name, key):
    text = (FOLDER / "systemd" / name).read_text().replace("/opt/shop/.venv/bin/", "")
    return re.findall(rf"^{key}=(.*)$", text, re.MULTILINE)


def document(name):
    return yaml.safe_load((FOLDER / name).read_text())


def pod_of(name):
    return document(f"kubernetes/{name}.yaml")["spec"]["template"]["spec"]


def systemd():
    """A recipe is its commands to migrate, to work and to check, and the seconds to stop."""
    return (
        " && ".join(unit("shop-worker.service", "ExecStartPre")),
        shlex.split(*unit("shop-worker.service", "ExecStart")),
        shlex.split(*unit("shop-worker-health.service", "ExecStart")),
        int(*unit("shop-worker.service", "TimeoutStopSec")),
    )


def compose():
    services = document("compose.yaml")["services"]
    worker = services["worker"]
    assert worker["depends_on"]["migrate"] == {"condition": "service_completed_successfully"}
    stop_s = parse_duration(worker["stop_grace_period"]) // 1000
    return (
        services["migrate"]["command"][2],
        worker["command"],
        worker["healthcheck"]["test"][1:],
        stop_s,
    )


def kubernetes():
    [migrate], [worker] = pod_of("migrate")["containers"], pod_of("worker")["containers"]
    assert worker["startupProbe"]["exec"] == worker["livenessProbe"]["exec"]
    stop_s = pod_of("worker")["terminationGracePeriodSeconds"]
    return (
        migrate["command"][2],
        worker["command"],
        worker["livenessProbe"]["exec"]["command"],
        stop_s,
    )


def test_the_recipes_run_the_same_commands_and_wait_for_the_shutdown():
    assert systemd() == compose() == kubernetes()
    _, worker, _, stop_s = systemd()
    drain_ms = parse_duration(worker[worker.index("--drain-timeout") + 1])
    assert stop_s > drain_ms / 1000 + STOP_HOOKS_S
    assert unit("shop-worker.service", "KillMode") == ["mixed"]
    image = json.loads(re.search(r"^CMD (.*)", (FOLDER / "Dockerfile").read_text(), re.M)[1])
    assert image == worker[: len(image)]


@pytest.mark.parametrize("name", ["migrate", "worker"])
def test_the_pods_are_as_restricted_as_the_brokers(name):
    [container], [broker] = pod_of(name)["containers"], pod()["containers"]
    assert container["securityContext"] == broker["securityContext"]
    assert pod_of(name)["securityContext"].items() <= pod()["securityContext"].items()


def test_the_health_check_is_as_restricted_as_the_worker():
    def restrictions(name):
        text = (FOLDER / "systemd" / name).read_text()
        keys = "DynamicUser|User|Capability|NoNew|Private|Protect|Restrict|SystemCall"
        return re.findall(rf"^(?:{keys}).*", text, re.MULTILINE)

    assert restrictions("shop-worker-health.service") == restrictions("shop-worker.service") != []


@pytest.mark.costly
def test_systemd_accepts_the_units(tmp_path):
    for file in (FOLDER / "systemd").iterdir():
        (tmp_path / file.name).write_text(file.read_text().replace("/opt/shop/.venv/bin", str(BIN)))
    assert complaints_about([*tmp_path.iterdir()]) == []


@pytest.mark.slow
def test_the_worker_is_migrated_becomes_healthy_and_finishes_its_job(tmp_path):
    migrate, worker, health, _ = systemd()
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/tasks.py").write_text(TASKS)
    url, log = postgres.fresh_schema(), tmp_path / "log"
    environment = os.environ | {"PATH": f"{BIN}:{os.environ['PATH']}", "DATABASE_URL": url}
    here = {"cwd": tmp_path, "env": environment}
    # The test of the guide runs Alembic.
    subprocess.run(
        shlex.split(migrate.removeprefix("alembic upgrade head && ")), check=True, **here
    )
    assert subprocess.call(health, **here) == 1
    with (
        mqlite.open(url) as mq,
        log.open("w") as file,
        subprocess.Popen(worker, stderr=file, **here) as process,
    ):
        try:
            eventually(mq.list_workers)
            job = mq.enqueue("default", subject="shop.tasks.hold")
            eventually((tmp_path / "started").exists)
            eventually(lambda: subprocess.call(health, **here) == 0)
            process.send_signal(signal.SIGTERM)
            (tmp_path / "released").touch()
            assert process.wait(PATIENCE_S) == 0, log.read_text()
        finally:
            (tmp_path / "released").touch()
            process.kill()
        assert mq.get_job(job).state == "completed"
