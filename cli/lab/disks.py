"""Simulates swapping and cloning the disks of lab hosts.

A host is a configuration file and a hardware id; its disk is the state directory and the key. Lab nodes store their
generated id in the state directory, so it is moved out during a swap.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from ...components.dcm.storage.layout import Layout
from ...errors import CoveyError
from ..core.options import Settings
from ..core.session import open_session
from .layout import MAX_NODES, Lab, Node, write_file
from .lifecycle import end, greeted
from .processes import Daemon, find_daemon, start

DECIDED = ("online", "offline", "failed", "undefined")
"""Node states in which the identity check has finished."""

TRIES = 5
"""Attempts to copy a running node's state, whose files can disappear during the copy."""

Report = Callable[[str], None]


def swap(one: Node, other: Node) -> bool:
    """Swap the disks of two stopped hosts; return False if this completed an interrupted swap instead.

    Every step is a rename within the lab directory, so an interruption loses nothing.
    """
    aside = one.folder / "disk.aside"
    nodes = (one, other)
    begun = aside.exists() or any(_id_aside(node).exists() or _key_inside(node).exists() for node in nodes)
    if not begun:
        for node in nodes:
            _move(Layout(node.state).identity_file, _id_aside(node))
            _move(node.key, _key_inside(node))
        one.state.rename(aside)
    if aside.exists():
        if not one.state.exists():
            other.state.rename(one.state)
        aside.rename(other.state)
    for node in nodes:
        _move(_key_inside(node), node.key)
        _move(_id_aside(node), Layout(node.state).identity_file)
    return not begun


def copy(lab: Lab, node: Node) -> Node:
    """Copy a node's disk to a spare host and return that host. It gets the node's addresses if the node is stopped."""
    made = clone_of(lab)
    remove(made)
    write_file(made, (node if find_daemon(node) is None else made).addresses, "inline", lab.mode)
    for left in range(TRIES - 1, -1, -1):
        try:
            shutil.copytree(node.state, made.state, ignore=shutil.ignore_patterns("run"), dirs_exist_ok=True)
            break
        except shutil.Error:
            if not left:
                raise
    Layout(made.state).identity_file.unlink(missing_ok=True)
    if node.key.exists():
        shutil.copy(node.key, made.key)
    return made


def take_over(node: Node, copied: Node) -> None:
    """Replace a node's state and hardware id with those of its clone."""
    old = node.state.with_name(f"{node.name}.old")
    node.state.rename(old)
    copied.state.rename(node.state)
    shutil.rmtree(old)


def remove(node: Node) -> None:
    """Remove all files of a host."""
    shutil.rmtree(node.state, ignore_errors=True)
    for file in (node.file, node.key, node.log, node.record):
        file.unlink(missing_ok=True)


def off(nodes: Iterable[Node], report: Report) -> list[Node]:
    """Stop nodes and return those that were running."""
    found = [daemon for node in nodes if (daemon := find_daemon(node)) is not None]
    for daemon in found:
        end(daemon, report)
    return [daemon.node for daemon in found]


async def see(nodes: Iterable[Node], seconds: float) -> list[dict[str, Any]]:
    """Start nodes and return the results of their identity checks."""
    return await asyncio.gather(*(_seen(daemon, seconds) for daemon in [start(node) for node in nodes]))


async def _seen(daemon: Daemon, seconds: float) -> dict[str, Any]:
    until = asyncio.get_running_loop().time() + seconds
    await greeted(daemon, until)
    async with open_session(Settings(state=str(daemon.node.state)), seconds) as session:
        while True:
            with suppress(CoveyError):
                status = await session.call_with_timeout("dcm", "cluster_status", 2.0)
                late = asyncio.get_running_loop().time() > until
                if status["node_state"] in DECIDED or late:
                    verdict = await session.call_with_timeout("dcm", "node_verdict", 5.0)
                    reason = status["reason"] or verdict["reason"]
                    return {"machine": daemon.node.name, "state": status["node_state"], "reason": reason}
            await asyncio.sleep(0.1)


def clone_of(lab: Lab) -> Node:
    """Return the spare host used for clones."""
    return Node(MAX_NODES + 1, lab.folder, lab.port)


def _id_aside(node: Node) -> Path:
    return node.folder / f"{node.name}.id"


def _key_inside(node: Node) -> Path:
    return node.state / "key.aside"


def _move(source: Path, target: Path) -> None:
    with suppress(FileNotFoundError):  # no id was made yet, or the lab has no encryption, and so no keys
        source.rename(target)
