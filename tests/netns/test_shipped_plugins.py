"""Shipped plugins on systemd hosts that reach no index: long suite `packages`. The tests run in order."""

import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from support.failover.site import NAMES
from support.ha.cache import LOGS
from support.nodes.isolated_cluster import SPARE, WAIT_SECONDS, isolated_cluster, unavailable
from support.nodes.shipped_site import REQUIREMENTS, ShippedSite
from support.waiting import block_until

pytestmark = [pytest.mark.long, pytest.mark.skipif(bool(unavailable()), reason=unavailable())]

APPLY = "cluster apply cluster.yaml --yes"
BALLAST_BYTES = 8 * 1024 * 1024

WIPE = """\
systemctl stop covey
find /var/lib/covey /srv -mindepth 1 -delete
rm -f /run/*.json
"""


@pytest.fixture(scope="module")
def site() -> Iterator[ShippedSite]:
    with isolated_cluster(LOGS / "plugins", REQUIREMENTS) as cluster:
        site = ShippedSite(cluster)
        site.write("bucket", "first")
        site.write("proxy", "first")
        output = site.workstation.covey(APPLY)
        assert "warning" not in output, output
        site.workstation.install_uv()  # It builds the later versions, and is much faster.
        yield site


def read_version(site: ShippedSite) -> int:
    return site.workstation.query("cluster history")[-1]["version"]


def read_pids(site: ShippedSite, name: str) -> dict[str, int]:
    return {host: site.read_loaded(host, name).pid for host in site.cluster.members}


def test_one_apply_brings_plugins_libraries_options_and_resources(site: ShippedSite) -> None:
    site.require(bucket="first", proxy="first")
    for host in NAMES:
        assert site.cluster.hosts[host].run("ip route show default") == ""
    rows = site.workstation.query("resource ls Plugin")
    for name in ("bucket", "proxy"):
        listed = [row["attributes"] for row in rows if row["attributes"]["Name"] == name]
        assert sorted(each["Pid"] for each in listed) == sorted(read_pids(site, name).values())
        assert len({each["Digest"] for each in listed}) == 1
    site.workstation.covey("cluster drift")


def test_an_unchanged_source_needs_no_wheels_and_restarts_nothing(site: ShippedSite) -> None:
    before = read_version(site), read_pids(site, "proxy")
    hidden = site.workstation.wheels.rename(site.workstation.home / "hidden")
    try:
        site.workstation.covey(APPLY)
    finally:
        hidden.rename(site.workstation.wheels)
    assert (read_version(site), read_pids(site, "proxy")) == before


def test_a_broken_version_stops_at_the_first_node_and_is_undone(site: ShippedSite) -> None:
    version, buckets, proxies = read_version(site), read_pids(site, "bucket"), read_pids(site, "proxy")
    site.write("proxy", "broken")
    code, output = site.workstation.attempt(APPLY)
    print(output)
    assert code == 1 and "halted" in output and "this build cannot discover" in output
    site.require(bucket="first", proxy="first")
    assert read_pids(site, "bucket") == buckets
    assert [host for host, pid in read_pids(site, "proxy").items() if pid != proxies[host]] == ["n1"]
    site.workstation.covey(f"cluster rollback {version} --yes")
    site.wait_for(bucket="first", proxy="first")


def test_a_rollback_restores_code_and_declarations(site: ShippedSite) -> None:
    version = read_version(site)
    site.write("bucket", "second")
    site.write("proxy", "second")
    site.workstation.covey(APPLY)
    site.require(bucket="second", proxy="second")
    print(site.workstation.covey(f"cluster rollback {version} --yes"))
    site.require(bucket="first", proxy="first")
    site.write("bucket", "first")
    site.write("proxy", "first")


def test_a_new_host_has_its_plugins_when_it_is_ready(site: ShippedSite) -> None:
    site.cluster.install(SPARE)
    site.cluster.wait_until_ready()
    assert [site.read_builds(name)[SPARE][0] for name in ("bucket", "proxy")] == ["first", "first"]
    site.wait_for(bucket="first", proxy="first")


def test_the_plugins_return_after_a_power_cut_of_all_hosts(site: ShippedSite) -> None:
    site.cluster.hosts.power_off(*site.cluster.members)
    for host in site.cluster.members:
        site.cluster.hosts.power_on(host)
    site.cluster.wait_until_ready()
    site.require(bucket="first", proxy="first")


def test_a_restore_onto_wiped_hosts_brings_the_plugins_back(site: ShippedSite) -> None:
    hosts = site.cluster.hosts
    site.workstation.covey("registry backup now.backup")
    for host in site.cluster.members:
        hosts[host].run(WIPE)
    (site.workstation.home / "now.backup").copy_into(hosts["n1"].directory / "srv")
    hosts["n1"].run("covey registry restore /srv/now.backup --node /etc/covey/node.yaml --yes")
    for host in site.cluster.members:
        hosts[host].run("systemctl start covey")
    for state in ("servers=3", "online"):
        site.workstation.covey(f"cluster wait-for {state} --timeout {WAIT_SECONDS}s")
    plan = site.workstation.covey("cluster resume --plan")
    print(plan)
    assert "bucket-main" in plan and "proxy-main" in plan
    assert set(site.read_builds("proxy").values()) == {(None, None)}
    print(site.workstation.covey("cluster resume --yes"))
    site.wait_for(bucket="first", proxy="first")
    site.cluster.wait_until_ready()


def test_the_unpacking_for_a_plan_does_not_keep_the_priority_of_the_daemon(site: ShippedSite) -> None:
    site.write("proxy", "planned", BALLAST_BYTES)
    is_unpacking = has_scratch(site, "n1", "pip-*")
    command = site.workstation.start("cluster apply cluster.yaml --plan")
    wait_for_step(command, is_unpacking)
    nice_values = site.cluster.hosts["n1"].run("ps -o nice= -p $(pgrep -f '[-]m pip') $(pgrep -x covey:dcm) | sort -n")
    output, _ = command.communicate()
    assert command.returncode == 0, output
    assert nice_values.split() == ["-10", "0"]


def wait_for_step(command: subprocess.Popen[str], has_begun: Callable[[], bool]) -> None:
    while not has_begun():
        assert command.poll() is None, f"the apply has ended before the step:\n{command.communicate()[0]}"
        time.sleep(0.002)  # `block_until` slows down, and would miss a short step.


def has_received_ballast(site: ShippedSite, host: str) -> Callable[[], bool]:
    """Return a test of whether a host has received a quarter of the ballast from now on."""

    def count_bytes() -> int:
        lines = Path(f"/proc/{site.cluster.hosts[host].pid}/net/dev").read_text().splitlines()
        return next(int(line.split()[1]) for line in lines if line.split()[0] == "eth0:")

    limit = count_bytes() + BALLAST_BYTES // 4
    return lambda: count_bytes() > limit


def has_scratch(site: ShippedSite, host: str, pattern: str) -> Callable[[], bool]:
    """Return a test of whether a version that a host begins to unpack from now on has a file."""
    packages = site.cluster.hosts.state_directory(host) / "packages"
    leftovers = set(packages.glob(f".scratch-*/{pattern}"))
    return lambda: bool(set(packages.glob(f".scratch-*/{pattern}")) - leftovers)


def is_held_in_discovery(site: ShippedSite, host: str, build: str) -> Callable[[], bool]:
    """Make the next process of a build wait in its discovery on a host, and return a test of whether it does."""
    former = site.read_report(host, "proxy")["pid"]
    site.cluster.path(host, f"/run/hold-{build}").touch()

    def is_held() -> bool:
        report = site.read_report(host, "proxy")
        return report["pid"] != former and report["build"] == build

    return is_held


STEPS = {
    "sent": ("n1", lambda site, build: has_received_ballast(site, "n1")),
    "planned": ("n1", lambda site, build: has_scratch(site, "n1", "pip-*")),
    "stored": ("n1", lambda site, build: has_received_ballast(site, "n2")),
    "fetched": ("n2", lambda site, build: has_scratch(site, "n2", "site")),
    "unpacked": ("n2", lambda site, build: has_scratch(site, "n2", "pip-target-*/lib")),
    "switched-first": ("n1", lambda site, build: is_held_in_discovery(site, "n1", build)),
    "switched-later": ("n2", lambda site, build: is_held_in_discovery(site, "n2", build)),
}
"""The host of each step, and how to tell that it has begun. n1 has already unpacked a version for the plan."""

STEPS_BEFORE_THE_COMMIT = ("sent", "planned", "stored")
VICTIMS = ("command", "daemon", "host")


def interrupt_apply(site: ShippedSite, victim: str, host: str, has_begun: Callable[[], bool]) -> None:
    """Apply the file, kill something once a step has begun, and wait until the cluster is whole again."""
    daemon = site.cluster.find_daemon(host)
    command = site.workstation.start(APPLY)
    wait_for_step(command, has_begun)
    if victim == "command":
        os.killpg(command.pid, signal.SIGKILL)
    elif victim == "daemon":
        daemon.kill()
    else:
        site.cluster.hosts.set_frozen(host, True)  # Cutting the power takes longer than some steps.
        site.cluster.hosts.power_off(host)
        site.cluster.hosts.power_on(host)
    site.cluster.hosts[host].run("rm -f /run/hold-*")
    if victim == "daemon":
        block_until(lambda: site.cluster.find_daemon(host) not in (None, daemon), "systemd to restart the node")
    with suppress(subprocess.TimeoutExpired):
        command.wait(60)
    assert command.poll() is not None, "the apply hangs"
    print(f"the apply exited with {command.returncode}:\n{command.communicate()[0]}")
    site.cluster.wait_until_ready()


def wait_for_the_rollout_to_end(site: ShippedSite) -> str:
    """Return the state in which it has ended."""

    def read_final_state() -> str:
        state = site.workstation.query("cluster rollout status")["state"]
        return state if state in ("complete", "halted") else ""

    return block_until(read_final_state, "the end of the rollout", WAIT_SECONDS)


@pytest.mark.parametrize("victim", VICTIMS)
@pytest.mark.parametrize("step", STEPS)
def test_a_kill_while_a_version_is_shipped_ends_with_the_declared_code(site: ShippedSite, step: str, victim: str):
    version, (former, _) = read_version(site), site.read_builds("proxy")["n1"]
    build = f"{step}-{victim}"
    host, watch = STEPS[step]
    site.write("proxy", build, BALLAST_BYTES)
    interrupt_apply(site, victim, host, watch(site, build))
    state = wait_for_the_rollout_to_end(site)
    print(site.workstation.attempt("cluster rollout status")[1])
    if read_version(site) == version:
        assert step in STEPS_BEFORE_THE_COMMIT
        site.require(bucket="first", proxy=former)
        site.workstation.covey(APPLY)
    elif state == "halted":  # A node that is lost during its turn halts a rollout.
        assert victim != "command"
        assert set(site.read_builds("proxy").values()) <= {(former, former), (build, build)}
        site.workstation.covey("cluster rollout retry")
    site.wait_for(bucket="first", proxy=build)


@pytest.mark.parametrize("victim", VICTIMS)
@pytest.mark.parametrize("step", ["tried", "undone"])
def test_a_kill_while_a_broken_version_fails_ends_with_the_former_code(site: ShippedSite, step: str, victim: str):
    version, (former, _) = read_version(site), site.read_builds("proxy")["n1"]
    build = f"broken-{step}-{victim}"
    untouched = read_pids(site, "proxy")
    site.write("proxy", build)
    interrupt_apply(site, victim, "n1", is_held_in_discovery(site, "n1", build if step == "tried" else former))
    assert wait_for_the_rollout_to_end(site) == "halted"
    block_until(lambda: site.read_builds("proxy")["n1"] == (former, former), "the former code")
    assert [host for host, pid in read_pids(site, "proxy").items() if pid != untouched[host]] == ["n1"]
    site.workstation.covey(f"cluster rollback {version} --yes")
    site.wait_for(bucket="first", proxy=former)
