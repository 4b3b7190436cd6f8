"""The built-in controllers report the same hardware as the operating system, whichever node is queried."""

import os
import subprocess
import tempfile
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest
from covey.testing import Cluster

pytestmark = pytest.mark.cluster

USAGE_TOLERANCE_BYTES = 512 * 2**20
"""The allowed difference between two readings of disk usage, because other tests write in between."""


def list_resources(cluster: Cluster, via_node: int, name: str) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = cluster[via_node].covey("-o", "json", "resource", "ls", name, "--fresh").data
    return found


def read_proc_values(file: str, name: str) -> list[str]:
    """Return the values of all lines `name: value` of a file of /proc."""
    lines = Path("/proc", file).read_text().splitlines()
    return [value.strip() for key, _, value in (line.partition(":") for line in lines) if key.strip() == name]


@pytest.mark.parametrize("via_node", [1, 2, 3])
def test_host_attributes_match_proc_and_uname(shared: Cluster, via_node: int) -> None:
    hosts = list_resources(shared, via_node, "Host")
    assert [host["node"] for host in hosts] == [1, 2, 3]
    memory = int(read_proc_values("meminfo", "MemTotal")[0].removesuffix(" kB")) * 1024
    boot_time = int(Path("/proc/stat").read_text().partition("btime ")[2].split()[0])
    for host in hosts:
        attributes = host["attributes"]
        assert attributes["MemoryTotal"] == memory
        assert attributes["CpusLogical"] == len(read_proc_values("cpuinfo", "processor")) == os.cpu_count()
        assert attributes["Kernel"] == os.uname().release
        assert attributes["Architecture"] == os.uname().machine
        assert attributes["Name"] == os.uname().nodename
        assert abs(datetime.fromisoformat(attributes["BootTime"]).timestamp() - boot_time) <= 1
        assert 0 < attributes["MemoryAvailable"] < memory
        assert attributes["Load1"] >= 0


@pytest.mark.smoke
def test_every_node_reports_the_same_hosts(shared: Cluster) -> None:
    def static_attributes(via_node: int) -> list[Any]:
        wanted = ("Name", "OsName", "OsVersion", "Kernel", "MemoryTotal", "CpusLogical", "BootTime")
        return [
            [host["id"], host["node"], host["key"], [host["attributes"][name] for name in wanted]]
            for host in list_resources(shared, via_node, "Host")
        ]

    assert static_attributes(1) == static_attributes(2) == static_attributes(3)


def is_permanent(mount_point: str) -> bool:
    """Other tests mount and unmount file systems in their temporary directories."""
    return {Path("/tmp"), Path(tempfile.gettempdir())}.isdisjoint(Path(mount_point).parents)


@pytest.mark.parametrize("via_node", [1, 3])
def test_file_systems_agree_with_df(shared: Cluster, via_node: int) -> None:
    found = list_resources(shared, via_node, "FileSystem")
    columns = ("fstype", "size", "used", "avail", "target")
    process = subprocess.run(
        ["df", "-B1", f"--output={','.join(columns)}"], capture_output=True, text=True, check=False
    )
    lines = [line.split(maxsplit=4) for line in process.stdout.splitlines()[1:]]
    df = {line[-1]: dict(zip(columns, line, strict=True)) for line in lines if is_permanent(line[-1])}
    for number in (1, 2, 3):
        file_systems = {
            resource["key"]["MountPoint"]: resource["attributes"]
            for resource in found
            if resource["node"] == number and is_permanent(resource["key"]["MountPoint"])
        }
        assert sorted(file_systems) == sorted(df)
        for mount, attributes in file_systems.items():
            assert attributes["Type"] == df[mount]["fstype"]
            assert attributes["Size"] == int(df[mount]["size"]), mount
            assert abs(attributes["Used"] - int(df[mount]["used"])) <= USAGE_TOLERANCE_BYTES, mount
            assert abs(attributes["Available"] - int(df[mount]["avail"])) <= USAGE_TOLERANCE_BYTES, mount


def test_adapters_match_sysfs(shared: Cluster) -> None:
    found = {
        (resource["node"], resource["key"]["Name"]): resource["attributes"]
        for resource in list_resources(shared, 2, "Adapter")
    }
    interfaces = sorted(path.name for path in Path("/sys/class/net").iterdir() if (path / "mtu").exists())
    for number in (1, 2, 3):
        assert sorted(name for node, name in found if node == number) == interfaces
        for name in interfaces:
            assert found[number, name]["Mtu"] == int(Path("/sys/class/net", name, "mtu").read_text())
