"""A guard outlives a daemon that is killed, and so may meet the daemon and the files of a later release.

Part of `make long-test SUITE=upgrade`.
"""

import sys
import sysconfig
import venv
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path

import covey
import psutil
import pytest
from covey.components.records.failover import MEMBERS
from covey.testing import Node
from support.failover.flags import Flags, failover, handed, has_guard, move
from support.waiting import block_until
from upgrade.mixed_cluster import CURRENT, bootstrap, join, nodes_of, run_released
from upgrade.releases import V0_2, V0_10, since

pytestmark = [pytest.mark.long, pytest.mark.cluster]

RESTART_ON_N1 = handed("n1", "n1")


class Installation:
    """An environment whose files are replaced under its running processes, as by an upgrade of the package."""

    def __init__(self, directory: Path, release: str) -> None:
        venv.create(directory, symlinks=True)
        self.python = str(directory / "bin" / "python")
        self._packages = _site_packages(directory)
        self.install(release)

    def install(self, version: str) -> None:
        if version == CURRENT:
            packages = _site_packages(Path(sys.prefix))
            source = Path(covey.__file__).parent
        else:
            packages = _site_packages(Path(sys.prefix, f"release-{version}"))
            source = packages / "covey"
        (self._packages / "rest.pth").write_text(f"import site; site.addsitedir({str(packages)!r})\n")
        (self._packages / "covey").unlink(missing_ok=True)
        (self._packages / "covey").symlink_to(source)


def _site_packages(environment: Path) -> Path:
    return Path(sysconfig.get_path("purelib", "venv", {"base": str(environment)}))


def find_guard(node: Node) -> psutil.Process:
    ending = f".failover.guard {node.state / 'failover'}"
    (guard,) = (
        each for each in psutil.process_iter(["cmdline"]) if " ".join(each.info["cmdline"] or ()).endswith(ending)
    )
    return guard


def has_ended(process: psutil.Process) -> bool:
    try:
        return not process.is_running() or process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@contextmanager
def released_service(release: str, directory: Path, *, watchdog: Path | None) -> Iterator[tuple[Flags, Installation]]:
    """Yield two nodes of one installation, with the service `web` on n1, which is the only registry server."""
    installation = Installation(directory / "installation", release)
    options = {1: {"watchdog": str(watchdog)}} if watchdog else {}
    with (
        nodes_of(release, release, isolation="inline", hardware=True) as cluster,
        closing(Flags(cluster, options)) as flags,
    ):
        for node in cluster:
            node.python = installation.python
        bootstrap(cluster[1])  # `Cluster.up` waits for a readiness that the first releases do not report.
        join(cluster[1], cluster[2])
        no_fence = "none" if release in since(V0_10) else []
        file = flags.file(fence=no_fence, nodes=["n1", "n2"], lease="5m", monitor="500ms")
        define = partial(run_released, release, cluster[1], "failover", "define", file)
        block_until(lambda: define().returncode == 0, "the nodes to know the class")
        flags.wait(cluster[1], "running", "n1")
        assert flags.journal()[-2:] == ["start n1.a", "start n1.b"]
        yield flags, installation


def start_all(flags: Flags) -> None:
    for node in flags.cluster:
        node.start()
    flags.cluster.wait_online()


def check_management(flags: Flags) -> None:
    """The service runs on n1, and must restart and move without a block or a second copy."""
    owner = flags.cluster[1]
    failover(owner, "restart", "web")
    assert flags.journal() == RESTART_ON_N1
    for source, target in (("n1", "n2"), ("n2", "n1")):
        move(flags, target)
        assert flags.journal() == handed(source, target)
    assert flags.active == ["n1.a", "n1.b"]
    assert owner.call("registry", "get", key=MEMBERS + "n1")["value"]["version"] == 9


@pytest.mark.parametrize("has_watchdog", [False, True], ids=["plain", "watchdog"])
@pytest.mark.parametrize("release", since(V0_2))
def test_a_guard_that_outlives_the_upgrade_is_replaced(release: str, has_watchdog: bool, tmp_path: Path) -> None:
    watchdog = tmp_path / "watchdog"
    watchdog.touch()
    with released_service(release, tmp_path, watchdog=watchdog if has_watchdog else None) as (flags, installation):
        owner, other = flags.cluster
        guard = find_guard(owner)
        assert other.stop() == 0
        owner.kill()
        installation.install(CURRENT)
        start_all(flags)

        block_until(lambda: has_ended(guard), "the replacement of the guard")
        flags.wait(owner, "running", "n1")
        assert flags.journal() == (RESTART_ON_N1 if has_watchdog else [])
        if has_watchdog:
            assert b"V" in watchdog.read_bytes(), "the former guard has left the watchdog armed"
        check_management(flags)


@pytest.mark.parametrize("release", since(V0_2))
def test_no_guard_outlives_an_orderly_stop_and_a_paused_service_runs_on(release: str, tmp_path: Path) -> None:
    with released_service(release, tmp_path, watchdog=None) as (flags, installation):
        owner, other = flags.cluster
        assert run_released(release, owner, "failover", "pause").returncode == 0
        state = {"ask": ("registry", "get"), "key": "/failover/state/web"}
        owner.wait("the pause", lambda item: item["value"].get("unguarded"), **state)
        for node in (other, owner):
            assert node.stop() == 0
        block_until(lambda: not any(has_guard(node.state) for node in flags.cluster), "the guards to exit")
        installation.install(CURRENT)
        start_all(flags)
        failover(owner, "resume")
        flags.wait(owner, "running", "n1")
        assert flags.journal() == []
        check_management(flags)
