"""Both images, built and run by buildah. Their base is made from Debian's packages and carries the
names that the Dockerfiles ask for, so nothing is pulled."""

from __future__ import annotations

import ast
import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil
import pytest
import yaml

import mqlite
from mqlite import __version__
from ops.test_deployment import OPS, ROOT
from support import cluster, external
from support.environment import ORIGINAL
from support.patience import PATIENCE_S, eventually

# The first of these tests also fetches buildah and makes the base.
pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

INDEX_SETTINGS = ("index-url", "extra-index-url", "trusted-host", "proxy", "cert")


class Buildah:
    """buildah with a storage folder of its own. Its containers share the machine's network."""

    def __init__(self, folder: Path) -> None:
        unpacked = external.fetched("buildah")
        self.folder = folder
        self.command: list[str | Path] = [unpacked / "env/bin/buildah", "--storage-driver=vfs"]
        self.command += [f"--root={folder}/storage", f"--runroot={folder}/run"]
        self.environment = ORIGINAL | {
            "BUILDAH_ISOLATION": "chroot",
            "CONTAINERS_CONF": str(configure_buildah(folder, unpacked)),
        }
        policy = folder / "policy.json"  # Local images have no signatures.
        policy.write_text('{"default": [{"type": "insecureAcceptAnything"}]}')
        self.policy = f"--signature-policy={policy}"

    def __call__(self, *words: str | Path) -> str:
        done = self.attempt(*words)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout.strip()

    def attempt(self, *words: str | Path) -> subprocess.CompletedProcess[str]:
        command = [*self.command, *words]
        return subprocess.run(
            command, env=self.environment, stdin=subprocess.DEVNULL, capture_output=True, text=True
        )

    def build(self, context: Path) -> tuple[str, dict[str, Any]]:
        """Returns a container of the new image, and the image's configuration."""
        self._make_base(re.findall(r"(?m)^FROM (\S+)", (context / "Dockerfile").read_text()))
        self("build", self.policy, "--pull-never", "--format=docker", "--tag=built", context)
        configuration = json.loads(self("inspect", "--type=image", "built"))["Docker"]["config"]
        return self("from", self.policy, "--pull-never", "built"), configuration

    def _make_base(self, names: list[str]) -> None:
        container = self("from", self.policy, "scratch")
        self("add", container, external.fetched("base-image") / "base.tar", "/")
        configure_pip(Path(self("mount", container)))
        self("config", "--env=PATH=/usr/sbin:/usr/bin:/sbin:/bin", container)
        self("commit", self.policy, "--rm", "--format=docker", container, "base")
        self("tag", "base", *names)

    @contextmanager
    def running(self, container: list[str], command: list[str]) -> Iterator[Path]:
        """Yields the command's log. Afterwards it must stop cleanly on a SIGTERM that, as from
        Docker, only its first process gets."""
        log = self.folder / "log"
        words = [*self.command, "run", *container, *command]
        with log.open("w") as file:
            buildah = psutil.Popen(
                words, env=self.environment, stdin=subprocess.DEVNULL, stdout=file, stderr=file
            )
        try:
            yield log
            first = buildah
            while "buildah" in Path(first.exe()).name:
                [first] = first.children()
            first.terminate()
            assert buildah.wait(PATIENCE_S) == 0
        finally:
            print(log.read_text())
            with suppress(psutil.NoSuchProcess):
                for process in (*buildah.children(recursive=True), buildah):
                    with suppress(psutil.NoSuchProcess):
                        process.kill()
            buildah.wait()


def configure_buildah(folder: Path, unpacked: Path) -> Path:
    """Returns the path of a new containers.conf."""
    limits = [
        "{}={}:{}".format(name, *psutil.Process().rlimit(limit))
        for name, limit in (("nofile", psutil.RLIMIT_NOFILE), ("nproc", psutil.RLIMIT_NPROC))
    ]
    file = folder / "containers.conf"
    file.write_text(
        # By default buildah raises these limits, which not every machine allows.
        f"containers.default_ulimits = {json.dumps(limits)}\n"
        # It insists on finding netavark, although it sets up no network here.
        f"engine.helper_binaries_dir = ['{unpacked}/env/lib/podman']\n"
    )
    return file


def configure_pip(root: Path) -> None:
    """Lets pip in the base reach the package index in the way that this machine's pip does."""
    command = [sys.executable, "-m", "pip", "config", "list"]
    listed = subprocess.check_output(command, env=ORIGINAL, text=True)
    found = dict(re.findall(r"(?m)^\S+?\.(\S+?)=(.*)$", listed))
    # The environment's settings are listed first, but take precedence.
    found |= re.findall(r"(?m)^:env:\.(\S+?)=(.*)$", listed)
    settings = {name: ast.literal_eval(found[name]) for name in INDEX_SETTINGS if name in found}
    if "cert" in settings:
        shutil.copy(settings["cert"], root / "etc/pip.pem")
        settings["cert"] = "/etc/pip.pem"
    lines = [f"{name} = {' '.join(value.split())}\n" for name, value in settings.items()]
    (root / "etc/pip.conf").write_text("".join(["[global]\n", *lines]))


@pytest.fixture
def buildah(tmp_path: Path) -> Iterator[Buildah]:
    # Root in a container usually lacks this permission too.
    if subprocess.run("unshare --mount true", shell=True, capture_output=True).returncode:
        pytest.skip("building an image needs root on Linux, with permission to mount")
    (folder := tmp_path / "buildah").mkdir()
    tool = Buildah(folder)
    yield tool
    tool("rm", "--all")
    tool("rmi", "--all")  # They take a gigabyte, and pytest keeps its temporary folders.


@pytest.fixture
def database() -> Iterator[str]:
    """The URL of a server on TCP, because a container cannot reach the usual one's socket."""
    if cluster.programs() is None:
        external.missing("PostgreSQL")
    port = external.free_port()
    with cluster.Cluster(listen_addresses="127.0.0.1", port=port, fsync="off"):
        yield f"postgresql://127.0.0.1:{port}/postgres?user=postgres"


def test_the_brokers_image_becomes_healthy_and_stops_on_sigterm(
    buildah: Buildah, database: str
) -> None:
    name, image = buildah.build(ROOT)
    kind, *check = image["Healthcheck"]["Test"]
    assert kind == "CMD"
    for settings in ([], [f"--env=MQLITE_DB={database}"]):
        container = [*settings, f"--env=MQLITE_ADDR=127.0.0.1:{external.free_port()}", name]
        assert buildah.attempt("run", *container, *check).returncode == 1
        with buildah.running(container, image["Entrypoint"] + image["Cmd"]) as log:
            eventually(lambda: "ready: " in log.read_text())
            buildah("run", *container, *check)
        assert f"mqlite {__version__}" in log.read_text()
    assert buildah("run", name, "stat", "--format=%u", "/data/mq.db") == "10001"
    assert "No module named pip" in buildah.attempt("run", name, "python", "-m", "pip").stderr


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """The project of examples/service, prepared as docs/deployment.md says."""
    folder = tmp_path / "project"
    shutil.copytree(ROOT / "examples/service", folder)
    (folder / "requirements.txt").write_text("sqlalchemy[asyncio]\nasyncpg\nalembic\n")
    shutil.copy(OPS / "worker/Dockerfile", folder)
    wheel = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", str(ROOT)]
    subprocess.run(wheel, cwd=folder, env=ORIGINAL, check=True)
    return folder


def test_the_workers_image_migrates_becomes_healthy_and_stops_on_sigterm(
    buildah: Buildah, database: str, project: Path
) -> None:
    (project / "mqlite-0.1.0-py3-none-any.whl").touch()  # An earlier release has left it there.
    name, image = buildah.build(project)
    services = yaml.safe_load((OPS / "worker/compose.yaml").read_text())["services"]
    _, *check = services["worker"]["healthcheck"]["test"]
    container = [f"--env=DATABASE_URL={database.replace(':', '+asyncpg:', 1)}", name]
    buildah("run", *container, *services["migrate"]["command"])
    assert buildah.attempt("run", *container, *check).returncode == 1
    with mqlite.open(database) as mq, buildah.running(container, image["Cmd"]):
        eventually(mq.list_workers)
        eventually(lambda: buildah.attempt("run", *container, *check).returncode == 0)
    assert buildah("run", name, "id", "--user") == "10001"
