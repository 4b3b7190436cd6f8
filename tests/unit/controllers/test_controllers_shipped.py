"""The built-in controllers agree with /proc, psutil and df."""

import errno
import os
import platform
import socket
import subprocess
import threading
import time
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path

import psutil
import pytest
from covey.controllers.api.base import Controller, Failed, Resource, Retry
from covey.controllers.builtin import host as host_module
from covey.controllers.builtin.adapter import Adapter
from covey.controllers.builtin.filesystem import FileSystem, mountinfo
from covey.controllers.builtin.filesystem.usage import Usage, UsageProber, percent_rounded_up, usage_from_statvfs
from covey.controllers.builtin.host import Host
from covey.errors import Gone
from covey.testing import check_controller


@pytest.mark.parametrize("controller", [Host, Adapter, FileSystem])
def test_each_builtin_controller_matches_its_description(controller: type[Controller]) -> None:
    assert check_controller(controller)


# --- host ---------------------------------------------------------------------------------------------------


def proc_fields(path: str, name: str) -> list[str]:
    """Return the remaining fields of the line that starts with `name` in a file in /proc."""
    lines = [line.split() for line in Path("/proc", path).read_text().splitlines()]
    return next(fields[1:] for fields in lines if fields and fields[0].rstrip(":") == name)


def test_host_attributes_describe_this_host() -> None:
    (resource,) = check_controller(Host)
    attributes = resource["attributes"]
    assert resource["key"] == {"Name": socket.gethostname()}
    assert attributes["Kernel"] == os.uname().release == Path("/proc/sys/kernel/osrelease").read_text().strip()
    assert attributes["Architecture"] == platform.machine()
    assert attributes["CpusLogical"] == os.sysconf("SC_NPROCESSORS_ONLN")
    assert attributes["CpusPhysical"] is None or 1 <= attributes["CpusPhysical"] <= attributes["CpusLogical"]
    assert attributes["MemoryTotal"] == int(proc_fields("meminfo", "MemTotal")[0]) * 1024
    assert attributes["SwapTotal"] == int(proc_fields("meminfo", "SwapTotal")[0]) * 1024
    assert datetime.fromisoformat(attributes["BootTime"]).timestamp() == int(proc_fields("stat", "btime")[0])
    assert attributes["OsName"] and isinstance(attributes["OsVersion"], str)


def test_host_read_returns_current_figures() -> None:
    (resource,) = check_controller(Host)
    attributes = resource["attributes"]
    assert attributes["MemoryAvailable"] == pytest.approx(
        int(proc_fields("meminfo", "MemAvailable")[0]) * 1024, rel=0.2
    )
    assert attributes["MemoryUsed"] + attributes["MemoryAvailable"] == attributes["MemoryTotal"]
    loads = [float(field) for field in Path("/proc/loadavg").read_text().split()[:3]]
    assert [attributes["Load1"], attributes["Load5"], attributes["Load15"]] == pytest.approx(loads, abs=2)
    assert attributes["Uptime"] == pytest.approx(float(Path("/proc/uptime").read_text().split()[0]), abs=3)
    assert attributes["Processes"] == pytest.approx(len(psutil.pids()), abs=100)
    assert attributes["CpuPercent"] is None, "the first read has no earlier sample"


def test_host_cpu_percent_covers_the_time_since_the_previous_read(monkeypatch: pytest.MonkeyPatch) -> None:
    times = psutil.cpu_times()._replace(**dict.fromkeys(psutil.cpu_times()._fields, 0.0))
    samples = [times, times._replace(user=30.0, idle=50.0, iowait=20.0, guest=10.0)]
    now = iter([10.0, 10.1, 20.0, 20.2])
    monkeypatch.setattr(host_module.psutil, "cpu_times", lambda: samples.pop(0))
    monkeypatch.setattr(host_module.time, "monotonic", lambda: next(now))
    host = Host()
    assert [host._measure_cpu_percent() for _ in range(4)] == [None, None, 30.0, 30.0]


def test_host_without_os_release_is_still_discovered(monkeypatch: pytest.MonkeyPatch) -> None:
    def missing() -> dict[str, str]:
        raise OSError("no os-release")

    monkeypatch.setattr(host_module.platform, "freedesktop_os_release", missing)
    found = next(Host().discover())
    assert found.attributes["OsName"] == platform.system()


# --- adapter ------------------------------------------------------------------------------------------------


def test_adapters_match_the_system_interfaces() -> None:
    found = {resource["key"]["Name"]: resource["attributes"] for resource in check_controller(Adapter)}
    assert set(found) == {name for _, name in socket.if_nameindex()}
    for name, attributes in found.items():
        folder = Path("/sys/class/net", name)
        assert attributes["Mtu"] == int((folder / "mtu").read_text())
        assert attributes["Mac"] == (folder / "address").read_text().strip()
        assert attributes["Loopback"] == (int((folder / "flags").read_text(), 16) & 8 != 0)
        assert attributes["BytesIn"] <= int((folder / "statistics/rx_bytes").read_text())
        assert attributes["ErrorsOut"] <= int((folder / "statistics/tx_errors").read_text())


def test_loopback_adapter_is_described() -> None:
    (attributes,) = [
        resource["attributes"] for resource in check_controller(Adapter) if resource["key"] == {"Name": "lo"}
    ]
    assert "127.0.0.1/8" in attributes["Addresses"]
    assert attributes["Loopback"] and attributes["Up"] and attributes["Speed"] is None


def test_reading_a_missing_adapter_raises_gone() -> None:
    with pytest.raises(Gone, match="network interface gone0 not found"):
        Adapter().read(Resource("Adapter", {"Name": "gone0"}, "x"))


# --- filesystem ---------------------------------------------------------------------------------------------


def df(*options: str) -> dict[str, list[str]]:
    """Return the columns of df's output, by mount point."""
    result = subprocess.run(
        ["df", "-P", *options], capture_output=True, text=True, check=False, env={**os.environ, "LC_ALL": "C"}
    )
    rows = [line.split(None, 5) for line in result.stdout.splitlines()[1:]]
    return {row[5]: row[:5] for row in rows}


def test_file_systems_match_df() -> None:
    for _ in range(20):  # Retry if the mount table changed during the comparison.
        before = set(df())
        found = {resource["key"]["MountPoint"]: resource["attributes"] for resource in check_controller(FileSystem)}
        shown = df("-B1")
        if set(shown) == before:
            break
    assert set(found) == set(shown)
    for mount_point, (device, size, used, available, percent) in shown.items():
        attributes = found[mount_point]
        assert (attributes["Device"], attributes["Size"]) == (device, int(size))
        assert attributes["Used"] == pytest.approx(int(used), rel=0.05, abs=2**26)
        assert attributes["Available"] == pytest.approx(int(available), rel=0.05, abs=2**26)
        assert attributes["PercentUsed"] == pytest.approx(int(percent.rstrip("%")), abs=1)
    for mount_point, (_, inodes, used, _, percent) in df("-i").items():
        assert found[mount_point]["InodesTotal"] == int(inodes)
        assert found[mount_point]["InodesUsed"] == pytest.approx(int(used), rel=0.05, abs=2000)
        assert percent == "-" or found[mount_point]["InodesPercentUsed"] == pytest.approx(int(percent[:-1]), abs=1)


def test_types_and_flags_match_the_mount_table() -> None:
    table = {entry.mountpoint: entry for entry in psutil.disk_partitions(all=True)}
    for entry in check_controller(FileSystem):
        row = table[entry["key"]["MountPoint"]]
        assert entry["attributes"]["Type"] == row.fstype
        assert entry["attributes"]["ReadOnly"] == ("ro" in row.opts.split(","))


@pytest.mark.parametrize(
    ("part", "whole", "percent"), [(0, 10, 0), (1, 1000, 1), (99, 100, 99), (991, 1000, 100), (1, 1, 100), (0, 0, None)]
)
def test_percentage_is_rounded_up_as_in_df(part: int, whole: int, percent: int | None) -> None:
    assert percent_rounded_up(part, whole) == percent


def test_reserved_blocks_count_as_neither_used_nor_available() -> None:
    found = os.statvfs_result((4096, 4096, 1000, 200, 100, 50, 20, 20, 0, 255))
    usage = usage_from_statvfs(found)
    assert usage == Usage(size=4096000, used=800 * 4096, available=100 * 4096, inodes=50, inodes_used=30)
    assert (usage.percent, usage.inodes_percent) == (89, 60)


@pytest.fixture
def server_responds(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[threading.Event]:
    """Simulate an NFS mount on `/` whose server does not respond until the event is set."""
    alive, real = threading.Event(), os.statvfs

    def statvfs(path: bytes) -> os.statvfs_result:
        if path == b"/":
            alive.wait()
        return real(path)

    (tmp_path / "mountinfo").write_text(
        "1 1 0:1 / / rw - nfs4 server:/x rw\n"
        "2 1 0:2 / /auto rw - autofs auto rw\n"
        "3 1 0:3 / /no/such/place rw - ext4 gone rw\n"
    )
    monkeypatch.setattr(os, "statvfs", statvfs)
    monkeypatch.setattr(mountinfo, "MOUNTINFO_PATH", tmp_path / "mountinfo")
    yield alive
    alive.set()


def test_hung_mount_does_not_block_the_others(server_responds: threading.Event) -> None:
    prober = UsageProber(timeout=0.05)
    controller = FileSystem()
    controller._prober = prober
    for _ in range(2):
        (mount,) = [found for found in controller.discover() if found.attributes["Type"] != "ext4"]
        assert (mount.key["MountPoint"], mount.attributes["Device"], mount.attributes["Size"]) == (
            "/",
            "server:/x",
            None,
        )
    assert sum(thread.name == "statvfs b'/'" for thread in threading.enumerate()) == 1, "a hung probe is not repeated"
    resource = Resource("FileSystem", {"MountPoint": "/"}, "x")
    with pytest.raises(Retry, match="is not responding"):
        controller.read(resource)
    server_responds.set()
    prober._timeout = 30.0
    deadline = time.monotonic() + 30
    while prober._running and time.monotonic() < deadline:
        threading.Event().wait(0.001)
    assert controller.read(resource)["Used"] > 0


def test_a_pseudo_file_system_stays_unlisted_when_its_probe_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    controller = FileSystem()
    controller._prober = UsageProber(timeout=30.0)
    listed = {found.key["MountPoint"] for found in controller.discover()}
    assert "/proc" not in listed
    monkeypatch.setattr(controller._prober, "probe", dict.fromkeys)
    for _ in range(2):
        points = {found.key["MountPoint"] for found in controller.discover()}
        assert "/proc" not in points
        assert "/" in points


def test_a_file_system_that_returns_errors_is_listed_and_unreadable(monkeypatch: pytest.MonkeyPatch) -> None:
    def statvfs(path: bytes) -> os.statvfs_result:
        raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))

    monkeypatch.setattr(os, "statvfs", statvfs)
    controller = FileSystem()
    assert {found.key["MountPoint"]: found.attributes["Size"] for found in controller.discover()}["/"] is None
    with pytest.raises(Failed, match="on / cannot be read: Stale file handle"):
        controller.read(Resource("FileSystem", {"MountPoint": "/"}, "x"))


def test_reading_a_missing_mount_raises_gone() -> None:
    with pytest.raises(Gone, match="nothing is mounted on /no/such/place"):
        FileSystem().read(Resource("FileSystem", {"MountPoint": "/no/such/place"}, "x"))
