"""Hosts that reboot or freeze, and fencings that are cut short, with real daemons. Node 1 is the only server."""

import json
import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import covey
import pytest
from support.failover.devices import Devices
from support.failover.flags import Flags, failover, move, return_to_second, run_on_second
from support.waiting import block_until

pytestmark = pytest.mark.cluster


def define_device(flags: Flags, devices: Devices, delay: float = 0.0, **settings: str) -> None:
    """Give n2 a device that has its power on, and has had no calls."""
    (devices.directory / "off.n2").unlink(missing_ok=True)
    (devices.directory / "calls").write_text("")
    device = devices.entry("bmc", ["n2"], {"delay": delay}, timeout="10m", **settings)
    flags.cluster[1].call("dcm", "cluster_apply", text=json.dumps({"covey": 1, "fencing": {"bmc": device}}), timeout=60)


def wait_for_end_of_fencing(flags: Flags) -> None:
    prefix = covey.lock_prefix("failover.fence:n2")
    flags.cluster[1].wait(
        "the fence lock", lambda listed: not listed["items"], 20, ask=("registry", "ls"), prefix=prefix
    )


def paused_service_waits_for_the_reboot_of_its_host_which_is_not_fenced(flags: Flags, devices: Devices) -> None:
    first, second = flags.cluster
    define_device(flags, devices, after="0s")
    failover(first, "define", flags.file(nodes=["n1", "n2"]))
    flags.wait(first, "running", "n1")
    flags.wait_standby(first, "n2")
    failover(first, "move", "web", "--to", "n2")
    flags.journal()

    failover(second, "pause", "web")
    assert second.stop() == 0
    flags.power_off(second)
    flags.wait_absent(first, "n2")
    flags.wait(first, "paused", "n2")
    second.start()
    second.wait_online()
    failover(second, "resume", "web")
    flags.wait_for_row(first, lambda row: row["state"] == "running")
    assert (flags.journal(), devices.calls) == (["start n2.a", "start n2.b"], [])
    assert failover(first, "why", "web")["recovered"] == ""


def fenced_host_that_boots_during_the_takeover_starts_nothing(flags: Flags, devices: Devices) -> None:
    first, second = flags.cluster
    return_to_second(flags)
    (flags.folder / "delay-start.n1.b").touch()
    flags.power_off(second)
    block_until(lambda: flags.active == ["n1.a"], "the takeover to begin")
    assert devices.calls == ["bmc off n2"]

    second.start()
    flags.wait_standby(first, "n2")
    (flags.folder / "delay-start.n1.b").unlink()
    flags.wait(first, "running", "n1")
    assert flags.journal() == ["start n1.a", "start n1.b"]


def removal_of_a_device_ends_its_fencing(flags: Flags, devices: Devices) -> None:
    first, _ = flags.cluster
    define_device(flags, devices, delay=300)
    return_to_second(flags, kill=False)
    (flags.folder / "refuse-stop.n2.b").touch()
    first.call("failover", "move", name="web", to="n1", wait=False)
    block_until(lambda: devices.calls, "the fencing to begin")

    first.call("dcm", "cluster_apply", text="covey: 1\nfencing: {}\n", prune=True, timeout=60)
    wait_for_end_of_fencing(flags)
    advice = "No node starts it. Stop its resources on n2, then run `covey failover clear web`."
    assert advice in failover(first, "why", "web")["explanation"]
    for name in ("refuse-stop.n2.b", "on/n2.b"):
        (flags.folder / name).unlink()
    first.call("failover", "clear", name="web")


def takeover_waits_only_for_the_lease_once_the_device_is_removed(flags: Flags, devices: Devices) -> None:
    first, second = flags.cluster
    define_device(flags, devices, delay=300)
    return_to_second(flags, lease="5s", stop_timeout="1s")
    flags.power_off(second)
    block_until(lambda: devices.calls, "the fencing to begin")

    first.call("dcm", "cluster_apply", text="covey: 1\nfencing: {}\n", prune=True, timeout=60)
    wait_for_end_of_fencing(flags)
    flags.wait(first, "running", "n1")
    assert not devices.is_off("n2")


@pytest.mark.extended
def test_only_a_lost_host_is_fenced_and_only_while_it_has_a_device(start_flags, tmp_path: Path) -> None:
    """Each scenario continues from the one before it."""
    flags, devices = start_flags(2), Devices(tmp_path)
    paused_service_waits_for_the_reboot_of_its_host_which_is_not_fenced(flags, devices)
    fenced_host_that_boots_during_the_takeover_starts_nothing(flags, devices)
    removal_of_a_device_ends_its_fencing(flags, devices)
    takeover_waits_only_for_the_lease_once_the_device_is_removed(flags, devices)


@contextmanager
def dropped_out(flags: Flags) -> Iterator[None]:
    """Freeze the daemon of n2, and enter the block once the node has left the view and its report has expired."""
    first, second = flags.cluster
    os.kill(second.pid, signal.SIGSTOP)
    try:
        first.wait("n2 to be removed", lambda status: status["view"]["members"] == [1])
        flags.wait_absent(first, "n2")
        yield
    finally:
        os.kill(second.pid, signal.SIGCONT)


def node_that_drops_out_keeps_its_service_and_hands_it_over_when_it_leaves(flags: Flags, devices: Devices) -> None:
    first, second = flags.cluster
    define_device(flags, devices)
    run_on_second(flags)
    with dropped_out(flags):
        token = failover(first, "why", "web")["token"]
    first.wait("n2 to rejoin", lambda status: status["view"]["members"] == [1, 2])
    row = flags.wait_for_row(first, lambda row: row["state"] == "running")
    assert (row["node"], row["token"], row["recovered"]) == ("n2", token, "")
    assert (flags.journal(), devices.calls) == ([], [])

    assert second.stop() == 0
    flags.wait(first, "running", "n1")
    stops = [event["detail"] for event in failover(first, "history") if event["event"] == "stopped"]
    assert stops[-1].endswith("because its node is leaving")


def daemon_that_is_stopped_before_it_has_rejoined_stops_its_service(flags: Flags) -> None:
    first, second = flags.cluster
    second.start()
    move(flags, "n2")
    flags.journal()

    def count_joins() -> int:
        return (flags.folder / "n2.log").read_text().count("the node is checking")

    with dropped_out(flags):
        joins = count_joins()
    block_until(lambda: count_joins() > joins, "the rejoin to begin")
    first.kill()
    assert flags.journal() == []
    assert second.stop() == 0
    assert flags.journal() == ["stop n2.b", "stop n2.a"]


@pytest.mark.extended
def test_a_node_that_drops_out_stops_its_service_only_when_it_is_stopped(start_flags, tmp_path: Path) -> None:
    flags = start_flags(2)
    node_that_drops_out_keeps_its_service_and_hands_it_over_when_it_leaves(flags, Devices(tmp_path))
    daemon_that_is_stopped_before_it_has_rejoined_stops_its_service(flags)
