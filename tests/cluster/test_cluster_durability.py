"""Acknowledged writes survive a crash of all processes. A corrupt file is reported with its path and never used."""

import asyncio
import os
import signal
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from covey.errors import CoveyError
from covey.testing import Cluster, Node

pytestmark = pytest.mark.cluster

ClusterFactory = Callable[..., Cluster]
WRITES_BEFORE_KILL = 25


def kill_all_processes(lab: Cluster) -> None:
    """Send SIGKILL to every process of every node in quick succession, each node's daemon last."""
    for node in lab:
        for pid in (*node.processes().keys() - {node.pid}, node.pid):
            with suppress(ProcessLookupError):  # It may have ended by itself after the others.
                os.kill(pid, signal.SIGKILL)
    for node in lab:
        node.kill()


def test_every_acknowledged_write_survives_killing_all_processes(reusable: Callable[[int, str], Cluster]) -> None:
    lab = reusable(2, "process")
    acknowledged = asyncio.run(write_until_killed(lab))
    assert len(acknowledged) >= WRITES_BEFORE_KILL
    for node in lab:
        node.start()
    lab.wait_online()
    for node in lab:
        items = node.call("registry", "ls", prefix="/app/durable/")["items"]
        found = {item["key"]: item["value"] for item in items}
        assert acknowledged.items() <= found.items()
        assert all(value == int(key.rpartition("/")[2]) for key, value in found.items())
    assert lab[2].covey("registry", "get", "/app/durable/1/0").out == "0\n"


async def write_until_killed(lab: Cluster) -> dict[str, int]:
    """Write through both nodes concurrently, kill them during the writes, and return the acknowledged ones."""
    acknowledged: dict[str, int] = {}
    enough_written = asyncio.Event()

    async def write(node: Node) -> None:
        async with node.connect() as bus:
            for number in range(100_000):
                key = f"/app/durable/{node.number}/{number}"
                result = await bus.call("registry", "put", key=key, value=number, timeout=20.0)
                if result["succeeded"]:
                    acknowledged[key] = number
                    if node.number == 2 and number == WRITES_BEFORE_KILL:
                        enough_written.set()

    writers = [asyncio.ensure_future(write(node)) for node in lab]
    async with asyncio.timeout(60):
        await enough_written.wait()
        kill_all_processes(lab)
        outcomes = await asyncio.gather(*writers, return_exceptions=True)
    assert all(isinstance(outcome, CoveyError) for outcome in outcomes), outcomes
    return acknowledged


# --- corruption -----------------------------------------------------------------------------------------------------


def truncate(path: Path) -> int:
    """Remove the last third of the file, and return its new size."""
    size = path.stat().st_size * 2 // 3
    os.truncate(path, size)
    return size


def flip_bit(path: Path) -> int:
    """Flip one bit in the middle of the file; return the position."""
    data = bytearray(path.read_bytes())
    position = len(data) // 2
    data[position] ^= 0x10
    path.write_bytes(data)
    return position


def test_a_corrupt_log_is_reported_and_not_read(cluster: ClusterFactory) -> None:
    node = cluster(1)[1]
    for number in range(10):
        node.call("registry", "put", key=f"/app/{number}", value="x" * 50)
    assert node.stop() == 0
    (log,) = node.state.glob("*/configuration/registry/log-*")
    original_size = log.stat().st_size
    corrupt_offset = truncate(log)
    corrupt_content = log.read_bytes()
    node.start()
    status = node.wait(
        "the corruption to be reported", lambda status: status["damaged"], 30, ask=("registry", "status")
    )
    assert not status["writable"]
    assert status["servers"][0]["state"] == "damaged"

    reported = node.covey("-o", "json", "registry", "status")
    assert reported.code == 0
    (damage,) = reported.data["damaged"]
    assert damage["path"] == str(log)
    assert 0 < damage["position"] <= corrupt_offset < original_size
    assert damage["reason"]
    assert str(log) in node.covey("registry", "status").out

    for arguments in (
        ["get", "/app/0"],
        ["get", "/app/0", "--consistency", "stale"],
        ["ls", "/"],
        ["put", "/app/0", "y"],
    ):
        refused = node.covey("-o", "json", "--timeout", "5s", "registry", *arguments)
        assert refused.code == 6, (arguments, refused)
        assert refused.error["code"].startswith("registry."), refused.error
    refused = node.covey("-o", "json", "registry", "get", "/app/0")
    assert refused.error["code"] == "registry.damaged"
    assert str(log) in refused.error["message"]
    assert str(damage["position"]) in refused.error["message"]

    shown = node.covey("-o", "json", "cluster", "status")
    assert shown.code == 3
    assert shown.data["nodes"][0]["state"] == "pending online"
    assert log.read_bytes() == corrupt_content  # The file is left unchanged for an administrator to inspect.
    assert node.stop() == 0


@pytest.mark.parametrize("name", ["hard-state", "identity"])
def test_a_corrupt_registry_metadata_file_is_reported(cluster: ClusterFactory, name: str) -> None:
    node = cluster(1)[1]
    assert node.stop() == 0
    (file,) = node.state.glob(f"*/configuration/registry/{name}")
    flip_bit(file)
    node.start()
    status = node.wait(
        "the corruption to be reported", lambda status: status["damaged"], 30, ask=("registry", "status")
    )
    assert [damage["path"] for damage in status["damaged"]] == [str(file)]
    assert node.covey("registry", "get", "/nodes/1").code == 6


@pytest.mark.parametrize(
    ("name", "corrupt"),
    [("dcm/configuration/clusters.json", truncate), ("*/configuration/node.json", flip_bit)],
    ids=["truncated", "bit_flip"],
)
def test_a_corrupt_local_configuration_file_is_reported_and_not_used(
    cluster: ClusterFactory, name: str, corrupt: Callable[[Path], int]
) -> None:
    node = cluster(1)[1]
    assert node.stop() == 0
    (file,) = node.state.glob(name)
    for copy in node.state.glob(f"{name}*"):
        corrupt(copy)
    corrupt_content = file.read_bytes()
    node.start()
    status: Any = node.wait("the node to fail", lambda status: status["node_state"] == "failed", 30)
    assert str(file) in status["reason"]
    verdict = node.covey("-o", "json", "node", "verdict")
    assert verdict.code == 0
    assert verdict.data["scenario"] is None
    assert str(file) in verdict.data["reason"]
    for arguments in (("node", "show"), ("registry", "get", "/app/a")):
        assert str(file) in node.covey("-o", "json", *arguments).error["message"]
    if file.name == "clusters.json":  # A new cluster could conflict with the unreadable entries.
        refused = node.covey("-o", "json", "cluster", "define", "other")
        assert refused.code == 10, refused
        assert str(file) in refused.error["message"]
    assert file.read_bytes() == corrupt_content
    assert node.stop() == 0


def test_a_corrupt_definition_is_repaired_with_the_newest_id_and_renewed_from_the_registry(
    cluster: ClusterFactory,
) -> None:
    one, two = cluster(2)
    two.stop()
    two.file.write_text(two.file.read_text().replace("generated", "{value: new-card}"))
    two.start()
    two.wait_online()
    two.stop()
    (file,) = two.state.glob("*/configuration/node.json")
    flip_bit(file)
    assert one.covey("node", "modify", "2", "--name", "renamed").code == 0
    two.start()
    two.wait_online()
    assert two.call("dcm", "node_verdict")["scenario"] == 1
    assert "renamed" in file.read_text() and "new-card" in file.read_text()
    (line,) = two.call("dcm", "log_audit", select='what == "local_repaired"')["entries"]
    assert line["with"] == {"path": str(file)}
