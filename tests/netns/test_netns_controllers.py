"""The `filesystem`, `adapter` and `host` controllers with real mounts and interfaces, in namespaces of their own."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support.nodes.netns_cluster import can_build_network

pytestmark = pytest.mark.skipif(not can_build_network(), reason="needs root, ip(8), namespaces and veth")

CONTROLLER_PROGRAM = """
import json, subprocess, sys
from covey.components.management.diagnostics.doctor.probes import interface_mtus
from covey.components.system.host_addresses import own_addresses
from covey.controllers.builtin.adapter import Adapter
from covey.controllers.api.base import Node, Resource
from covey.controllers.builtin.filesystem import FileSystem
from covey.controllers.builtin.host import Host
from covey.controllers.runtime.options import create_controller
from covey.errors import CoveyError

running = {}

def restart(state):
    running.update({
        cls.__name__: create_controller(cls, node=Node(state=state)) for cls in (Adapter, FileSystem, Host)
    })

def sh(script):
    subprocess.run(["sh", "-ec", script], check=True, stdout=sys.stderr)

def discover(name):
    return {next(iter(found.key.values())): found.attributes for found in running[name].discover()}

def read(name, key):
    try:
        return running[name].read(Resource(name, key, "x"))
    except CoveyError as error:
        return {"error": error.code, "message": error.message}

for line in sys.stdin:
    function, *arguments = json.loads(line)
    print(json.dumps(globals()[function](*arguments), default=str), flush=True)
"""


class Namespace:
    """Controllers in a process with its own mounts, interfaces and host name."""

    def __init__(self, process: subprocess.Popen[str], directory: Path) -> None:
        self._process, self._directory = process, directory

    def __call__(self, *request: Any) -> Any:
        assert self._process.stdin is not None and self._process.stdout is not None
        print(json.dumps(request), file=self._process.stdin, flush=True)
        return json.loads(self._process.stdout.readline())

    def mounts(self) -> dict[str, Any]:
        """Discover the file systems below the test's directory, by relative mount point."""
        prefix = f"{self._directory}/"
        resources = self("discover", "FileSystem")
        return {
            point.removeprefix(prefix): attributes
            for point, attributes in resources.items()
            if point.startswith(prefix)
        }

    def usage(self, point: str) -> Any:
        return self("read", "FileSystem", {"MountPoint": f"{self._directory}/{point}"})


@pytest.fixture
def inside(tmp_path: Path) -> Iterator[Namespace]:
    argv = ["unshare", "--mount", "--net", "--uts", sys.executable, "-P", "-c", CONTROLLER_PROGRAM]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=tmp_path) as process:
        namespace = Namespace(process, tmp_path)
        namespace("restart", str(tmp_path))
        yield namespace


MOUNT_FULL_DISK = (
    "mkdir -p srv/data b c; mount -t tmpfs -o size=400k full srv/data; head -c 392k /dev/zero > srv/data/file"
)


def test_a_bind_mount_neither_renames_nor_hides_a_file_system(inside: Namespace, tmp_path: Path) -> None:
    inside("sh", MOUNT_FULL_DISK)
    listed = inside.mounts()
    assert listed == {"srv/data": {"Device": "full", "Type": "tmpfs", "ReadOnly": False, "Size": 409600}}
    for bind in ("-o ro srv/data b", "srv/data c", "-o ro srv/data srv/data"):
        inside("sh", f"mount --bind {bind}")
        for state in ("", str(tmp_path)):  # The first is a new node, and the second one that restarts.
            inside("restart", state)
            assert inside.mounts() == listed, bind
            assert inside.usage("srv/data")["PercentUsed"] == 98
    inside("sh", "mount --bind /usr srv")
    assert inside.mounts() == listed and inside.usage("srv/data")["PercentUsed"] == 98, "read through a bind mount"


def test_a_file_system_keeps_its_name_when_a_preferred_mount_point_appears(inside: Namespace, tmp_path: Path) -> None:
    inside("sh", f"{MOUNT_FULL_DISK}; mount --bind srv/data b; mount -o remount,bind,ro srv/data")
    assert list(inside.mounts()) == ["b"]
    inside("sh", "mount -o remount,bind,rw srv/data")
    inside("restart", str(tmp_path))
    assert list(inside.mounts()) == ["b"]
    inside("sh", "mount -o remount,bind,ro b")
    assert list(inside.mounts()) == ["b", "srv/data"], "`disk-full` needs the writable one"
    (tmp_path / "controllers" / "filesystem.json").write_text('{"points')
    inside("restart", str(tmp_path))
    assert list(inside.mounts()) == ["srv/data"]


@pytest.mark.parametrize("covered", ["srv/data", "srv"])
def test_a_covered_file_system_is_unreadable(inside: Namespace, tmp_path: Path, covered: str) -> None:
    inside("sh", f"{MOUNT_FULL_DISK}; mount -t tmpfs empty b; mkdir b/data")
    inside.mounts()
    inside("sh", f"mount --bind b {covered}")
    inside("restart", str(tmp_path))
    devices = {point: attributes["Device"] for point, attributes in inside.mounts().items()}
    assert devices == {"b": "empty", "srv/data": "full"}
    assert "covered by another mount" in inside.usage("srv/data")["message"]
    inside("sh", f"umount {covered}")
    assert inside.usage("srv/data")["PercentUsed"] == 98


def test_an_unmounted_file_system_is_gone_at_once(inside: Namespace) -> None:
    inside("sh", MOUNT_FULL_DISK)
    assert list(inside.mounts()) == ["srv/data"]
    inside("sh", "mount --bind srv/data b; umount srv/data")
    assert inside.usage("srv/data")["error"] == "resource.gone"
    assert list(inside.mounts()) == ["b"]


def test_unusual_mounts_are_listed(inside: Namespace, tmp_path: Path) -> None:
    unusual_name = "a \udcff\n\\b"
    for name in (unusual_name, "empty", "none", "overlay", "low\udcfe", "low"):
        (tmp_path / name).mkdir()
    inside("sh", f"mount -t tmpfs 's\udcfe c' '{unusual_name}'; mount -t tmpfs '' empty; mount -t tmpfs none none")
    expected = {"a \\xff\n\\b": "s\\xfe c", "empty": "none", "none": "none"}
    if "overlay" in Path("/proc/filesystems").read_text():
        inside("sh", "mount -t overlay -o lowerdir=low\udcfe:low options overlay")
        expected["overlay"] = "options"
    assert {point: attributes["Device"] for point, attributes in inside.mounts().items()} == expected
    assert all(inside.usage(point)["Available"] > 0 for point in expected)


def test_interfaces_with_labels_or_non_utf8_names_are_listed(inside: Namespace) -> None:
    inside(
        "sh",
        """
        ip link add d0 mtu 1400 address 02:00:00:00:00:01 type veth peer name d\udcff
        ip address add 10.0.0.2/23 dev d0 label d0:1
        ip address add 9.9.9.9/32 dev d0 label d0vip
        ip address add 10.2.0.1 peer 10.2.0.2/32 dev d0
        ip address add fd00::1/64 dev d0 nodad
        ip address add 10.1.0.1/24 dev d\udcff
        """,
    )
    resources = inside("discover", "Adapter")
    assert resources["d0"] == {
        "Addresses": ["9.9.9.9/32", "10.0.0.2/23", "10.2.0.1/32", "fd00::1/64"],
        "Mac": "02:00:00:00:00:01",
        "Mtu": 1400,
        "Loopback": False,
    }
    assert resources[r"d\xff"]["Addresses"] == ["10.1.0.1/24"]
    assert inside("own_addresses") == ["10.0.0.2/23", "10.1.0.1/24"]
    assert inside("interface_mtus", ["9.9.9.9/32"]) == {"9.9.9.9": 1400}
    values = inside("read", "Adapter", {"Name": r"d\xff"})
    assert (values["Up"], values["Speed"], values["BytesIn"]) == (False, 10_000_000_000, 0)
    inside("sh", "ip link delete d0")
    assert inside("read", "Adapter", {"Name": r"d\xff"})["error"] == "resource.gone"


def test_non_utf8_host_name_is_escaped(inside: Namespace) -> None:
    before = os.uname().nodename
    inside("sh", f"{sys.executable} -S -c 'import socket; socket.sethostname(b\"h\\xff\")'")
    assert list(inside("discover", "Host")) == [r"h\xff"] and os.uname().nodename == before
