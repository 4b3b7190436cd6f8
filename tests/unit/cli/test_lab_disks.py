"""Swapping the disks of two lab nodes loses no disk, key or ID, even if it is killed at any step."""

import shutil
from pathlib import Path

from covey.cli.lab.disks import swap
from covey.cli.lab.layout import Node
from covey.components.dcm.storage.layout import Layout
from support.faults.kill_at_step import every_step


def lab_nodes(directory: Path) -> tuple[Node, Node]:
    return Node(2, directory, 7400), Node(3, directory, 7400)


def create_disks(directory: Path) -> None:
    shutil.rmtree(directory, ignore_errors=True)
    for node in lab_nodes(directory):
        identity = Layout(node.state).identity_file
        identity.parent.mkdir(parents=True)
        identity.write_text(f"id {node.number}")
        (node.state / "disk").write_text(str(node.number))
        node.key.write_text(str(node.number))


def check_disks(directory: Path) -> list[str]:
    """Return each node's disk, checking that the ID stayed with the node and the key moved with the disk."""
    disks = []
    for node in lab_nodes(directory):
        assert Layout(node.state).identity_file.read_text() == f"id {node.number}"
        disk = (node.state / "disk").read_text()
        assert node.key.read_text() == disk
        disks.append(disk)
    assert sorted(path.name for path in directory.iterdir()) == ["n2", "n2.key", "n3", "n3.key"]
    return disks


def test_disks_and_keys_are_exchanged_and_ids_stay(tmp_path: Path) -> None:
    directory = tmp_path / "lab"
    create_disks(directory)
    assert swap(*lab_nodes(directory))
    assert check_disks(directory) == ["3", "2"]


def test_next_run_completes_a_swap_killed_at_any_step(tmp_path: Path) -> None:
    directory = tmp_path / "lab"
    create_disks(directory)
    for _ in every_step(lambda: swap(*lab_nodes(directory)), directory):
        swap(*lab_nodes(directory))
        assert sorted(check_disks(directory)) == ["2", "3"]
