"""Collects facts about this host and its connectivity for the health and preflight checks.

An endpoint is probed with a read-only request. Any response, even an error, shows that it is reachable.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import re
import resource
import shutil
import time
from collections.abc import Coroutine, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path
from typing import Any

import msgspec

from ....bus.messages import PROTOCOL
from ....bus.rpc.client import Client
from ....config.host import interfaces
from ....errors import ConnectionLost, CoveyError, LocalDamaged, Overloaded, Timeout, Unreachable
from ..definitions import NodeDefinition, PendingDefine
from ..messages import NodeReport, Prepared, ProbeResult
from ..model.endpoints import join_places
from ..network.path_mtu import carries
from ..settings import WAY_TIME
from ..storage.layout import Layout
from ..storage.store import Store, read_document
from .checks import Finding, MtuMismatch, disk, file_limit

NOT_THROUGH = (Unreachable, Timeout, ConnectionLost, Overloaded)
"""Errors that mean no response arrived."""

LARGEST_PACKET = 65535
"""Maximum IP packet size; the loopback interface reports one byte more."""

LONGEST_PROBLEM = 120
"""Maximum length of a probe error, so that eight fit in one join port message."""


_KEY = re.compile(r"#[0-9a-f]{64}")


@cache
def version() -> str:
    """Return the version of covey that runs."""
    from importlib.metadata import version as installed

    return installed("covey")


async def here(ways: Iterable[Coroutine[Any, Any, ProbeResult]] = ()) -> NodeReport:
    """Run the probes concurrently and return this node's report."""
    tried = await asyncio.gather(*ways)
    return NodeReport(version(), PROTOCOL, time.time(), tuple(tried))


def without(said: NodeReport, away: Iterable[NodeDefinition]) -> NodeReport:
    """Return a report without the probes of offline nodes."""
    gone = {place.partition("#")[0] for node in away for place in join_places(node)}
    return msgspec.structs.replace(said, ways=tuple(way for way in said.ways if way.endpoint not in gone))


def skew(clock: float, asked: float, answered: float) -> float:
    """Return the minimum skew, in seconds, of a remote clock read between `asked` and `answered`."""
    if asked <= clock <= answered or not clock:
        return 0.0
    return clock - asked if clock < asked else clock - answered


async def tried(bus: Client, node: int, place: str, verb: str, **arguments: Any) -> ProbeResult:
    """Probe one endpoint of a node."""
    endpoint = place.partition("#")[0]
    try:
        await bus.call("dcm", verb, node=place, timeout=WAY_TIME, **arguments)
    except NOT_THROUGH as why:
        return ProbeResult(node, endpoint, _KEY.sub("", why.message)[:LONGEST_PROBLEM])
    except CoveyError:
        pass
    return ProbeResult(node, endpoint)


# --- before a define ------------------------------------------------------------------------------------------


def to_members(bus: Client, pending: PendingDefine) -> list[Coroutine[Any, Any, ProbeResult]]:
    """Return probes of the members that can resolve this define if its coordinator fails."""
    about = {"cluster_id": pending.cluster.id, "definition_id": pending.definition_id}
    return [tried(bus, 0, place, "verdict", **about) for place in pending.ask]


def to_newcomer(
    bus: Client, address: str, prepared: Prepared, cluster_id: str, definition_id: str
) -> list[Coroutine[Any, Any, ProbeResult]]:
    """Return probes of the new node's addresses. `address` has already responded."""
    node = NodeDefinition(0, prepared.name, prepared.id, definition_id, prepared.addresses, prepared.port, prepared.key)
    about = {"cluster_id": cluster_id, "definition_id": definition_id}
    known = zip(node.endpoints(), join_places(node), strict=True)
    others = [tried(bus, 0, place, "verdict", **about) for endpoint, place in known if endpoint != address]
    return [_reached(address), *others]


async def _reached(endpoint: str) -> ProbeResult:
    return ProbeResult(0, endpoint)


# --- a node at rest -------------------------------------------------------------------------------------------


def at_rest(state_dir: Path) -> list[Finding]:
    """Check a node whose daemon does not respond. Read-only; blocks."""
    layout = Layout(state_dir)
    if not layout.state_dir.is_dir():
        hint = "pass the folder set by `node: {state_dir: …}` in the node's YAML as --state"
        return [Finding("doctor.no_folder", "error", None, f"there is no folder {layout.state_dir}", hint)]
    process = holder(layout.lock)
    if process:
        hint = "check that process and its log; it may be suspended"
        message = f"the daemon of {layout.state_dir}, process {process}, does not respond"
        found = [Finding("doctor.hung", "error", None, message, hint)]
        found += file_limit(None, "the daemon", open_files(int(process))) if process.isdecimal() else ()
    else:
        hint = "run `covey node start FILE`, or start the system service"
        found = [Finding("doctor.no_daemon", "error", None, f"no daemon is running on {layout.state_dir}", hint)]
    try:
        store = Store(layout)
        for cluster_id in sorted(store.clusters().defined()):
            for type_, (path, kind) in store.files(cluster_id).items():
                read_document(path, kind, type_)
    except LocalDamaged as why:
        found.append(Finding("doctor.damaged_file", "error", None, why.message, why.hint))
    return [*found, *disk(None, "this host", free(layout.state_dir))]


def at_rest_plain(state_dir: Path) -> list[dict[str, Any]]:
    """Return `at_rest` as plain data."""
    found: list[dict[str, Any]] = msgspec.to_builtins(at_rest(state_dir))
    return found


def mtus(addresses: Iterable[str]) -> dict[str, int]:
    """Return the interface MTU for each of these local addresses."""
    wanted = {each.partition("/")[0] for each in addresses}
    by_number = {each.number: each.mtu for each in interfaces.interfaces()}
    return {
        str(each.value.ip): by_number[each.interface]
        for each in interfaces.addresses()
        if str(each.value.ip) in wanted and each.interface in by_number
    }


def narrow(paths: Iterable[tuple[str, str]], mtus: Mapping[str, int]) -> tuple[MtuMismatch, ...]:
    """Return the (source, target) paths whose MTU is below the source interface's. Blocks."""

    def one(path: tuple[str, str]) -> MtuMismatch | None:
        source, target = path
        size = min(mtus[source], LARGEST_PACKET)
        try:
            found = carries(source, target, size)
        except OSError:  # the address or the route is gone meanwhile
            return None
        return MtuMismatch(source, target, size, found) if found is not None and found < size else None

    wanted = [path for path in paths if path[0] in mtus]
    if not wanted:
        return ()
    with ThreadPoolExecutor(len(wanted)) as threads:  # they only wait
        return tuple(found for found in threads.map(one, wanted) if found)


def open_files(pid: int = 0) -> int:
    """Return the hard limit on open files of a process (0: this one), or 0 if it cannot be read."""
    try:
        return resource.prlimit(pid, resource.RLIMIT_NOFILE)[1]
    except OSError:
        return 0


def free(folder: Path) -> int:
    """Return the free bytes on a folder's file system."""
    return shutil.disk_usage(folder).free


def holder(lock: Path) -> str:
    """Return the pid that holds a lock file, or "" if it is free."""
    try:
        handle = os.open(lock, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return ""
    try:
        fcntl.flock(handle, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return os.pread(handle, 32, 0).decode(errors="replace").strip() or "unknown"
    finally:
        os.close(handle)
    return ""
