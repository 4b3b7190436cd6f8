"""Simulates swapping and cloning the disks of lab hosts.

A host is a configuration file and a hardware id; its disk is the state directory and the key. Lab nodes store their
generated id in the state directory, so it is moved out during a swap.
"""

import asyncio
import shutil
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from covey.bus.polling import Poll
from covey.cli.core.options import Settings
from covey.cli.core.session import open_session
from covey.components.dcm.storage.layout import Layout
from covey.errors import CoveyError, Timeout

from .layout import MAX_NODES, Lab, Node, write_node_file
from .lifecycle import Report, stop_daemon, wait_until_responding
from .processes import Daemon, find_daemon, start

DECIDED_STATES = ("online", "offline", "failed", "undefined")
"""Node states in which the identity check has finished."""

MAX_COPY_ATTEMPTS = 5
"""Attempts to copy a running node's state, whose files can disappear during the copy."""


def swap(first: Node, second: Node) -> bool:
    """Swap the disks of two stopped hosts; return False if this completed an interrupted swap instead.

    Every step is a rename within the lab directory, so an interruption loses nothing.
    """
    temporary = first.directory / "disk.aside"
    nodes = (first, second)
    interrupted = temporary.exists() or any(
        _saved_id_path(node).exists() or _travelling_key_path(node).exists() for node in nodes
    )
    if not interrupted:
        for node in nodes:
            _move(Layout(node.state).identity_file, _saved_id_path(node))
            _move(node.key, _travelling_key_path(node))
        first.state.rename(temporary)
    if temporary.exists():
        if not first.state.exists():
            second.state.rename(first.state)
        temporary.rename(second.state)
    for node in nodes:
        _move(_travelling_key_path(node), node.key)
        _move(_saved_id_path(node), Layout(node.state).identity_file)
    return not interrupted


def copy(lab: Lab, node: Node) -> Node:
    """Copy a node's disk to a spare host and return that host. It gets the node's addresses if the node is stopped."""
    clone = clone_of(lab)
    remove(clone)
    write_node_file(clone, (node if find_daemon(node) is None else clone).addresses, "inline", lab.mode)
    for attempts_left in range(MAX_COPY_ATTEMPTS - 1, -1, -1):
        try:
            shutil.copytree(node.state, clone.state, ignore=shutil.ignore_patterns("run"), dirs_exist_ok=True)
            break
        except shutil.Error:
            if not attempts_left:
                raise
    Layout(clone.state).identity_file.unlink(missing_ok=True)
    if node.key.exists():
        shutil.copy(node.key, clone.key)
    return clone


def replace_with_clone(node: Node, clone: Node) -> None:
    """Replace a node's state and hardware id with those of its clone."""
    old = node.state.with_name(f"{node.name}.old")
    node.state.rename(old)
    clone.state.rename(node.state)
    shutil.rmtree(old)


def remove(node: Node) -> None:
    """Remove all files of a host."""
    shutil.rmtree(node.state, ignore_errors=True)
    for file in (node.file, node.key, node.log, node.pid_file):
        file.unlink(missing_ok=True)


def stop_nodes(nodes: Iterable[Node], report: Report) -> None:
    """Stop those of the nodes that are running."""
    for node in nodes:
        if (daemon := find_daemon(node)) is not None:
            stop_daemon(daemon, report)


async def check_identities(nodes: Iterable[Node], seconds: float) -> list[dict[str, Any]]:
    """Start nodes and return the results of their identity checks."""
    return await asyncio.gather(*(_check_identity(daemon, seconds) for daemon in [start(node) for node in nodes]))


async def _check_identity(daemon: Daemon, seconds: float) -> dict[str, Any]:
    deadline = asyncio.get_running_loop().time() + seconds
    await wait_until_responding(daemon, deadline)
    async with open_session(Settings(state=str(daemon.node.state)), seconds) as session:
        async for poll in Poll(0.1, timeout=deadline - asyncio.get_running_loop().time()):
            with suppress(CoveyError):
                status = await session.dcm(timeout=2.0).cluster_status()
                if status.node_state in DECIDED_STATES or not poll.seconds_left:
                    verdict = await session.dcm(timeout=5.0).node_verdict()
                    reason = status.reason or verdict.reason
                    return {"machine": daemon.node.name, "state": status.node_state, "reason": reason}
    raise Timeout(f"{daemon.node.name} has stopped responding", f"see {daemon.node.log}")


def clone_of(lab: Lab) -> Node:
    """Return the spare host used for clones."""
    return Node(MAX_NODES + 1, lab.directory, lab.port)


def _saved_id_path(node: Node) -> Path:
    return node.directory / f"{node.name}.id"


def _travelling_key_path(node: Node) -> Path:
    return node.state / "key.aside"


def _move(source: Path, target: Path) -> None:
    with suppress(FileNotFoundError):  # There may be no id yet, and a lab without encryption has no keys.
        source.rename(target)
