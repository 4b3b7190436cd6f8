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
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from itertools import compress
from pathlib import Path
from typing import Any

import msgspec

from .... import __version__
from ....bus.messages import PROTOCOL
from ....bus.rpc.client import Client
from ....bus.rpc.interface import ping
from ....config.host import interfaces
from ....errors import ConnectionLost, CoveyError, LocalDamaged, Overloaded, Timeout, Unreachable
from ...dcm.definitions import NodeDefinition, PendingDefine
from ...dcm.endpoints import join_endpoints
from ...dcm.messages import Prepared
from ...dcm.network.path_mtu import measure_path_mtu
from ...dcm.settings import PROBE_TIMEOUT_SECONDS
from ...dcm.storage.layout import Layout
from ...dcm.storage.store import Store, read_document
from ...interfaces.dcm import DcmMethods, call_dcm
from ...interfaces.health import Finding, MtuMismatch, NodeReport, ProbeResult
from .checks import check_disk_space, check_file_limit

NO_RESPONSE_ERRORS = (Unreachable, Timeout, ConnectionLost, Overloaded)
"""Errors that mean no response arrived."""

MAX_PACKET_BYTES = 65535
"""Maximum IP packet size; the loopback interface reports one byte more."""

MAX_PROBLEM_LENGTH = 120
"""Maximum length of a probe error, so that eight fit in one join port message."""


_KEY_SUFFIX = re.compile(r"#[0-9a-f]{64}")


async def node_report(probes: Iterable[Coroutine[Any, Any, ProbeResult]] = ()) -> NodeReport:
    """Run the probes concurrently and return this node's report."""
    results = await asyncio.gather(*probes)
    return NodeReport(__version__, PROTOCOL, time.time(), tuple(results))


def without_offline_nodes(report: NodeReport, offline: Iterable[NodeDefinition]) -> NodeReport:
    """Return a report without the probes of offline nodes."""
    # A target has the form HOST:PORT#KEY, but a probe's result names it without the key.
    offline_endpoints = {target.partition("#")[0] for node in offline for target in join_endpoints(node)}
    return msgspec.structs.replace(
        report, probes=tuple(probe for probe in report.probes if probe.endpoint not in offline_endpoints)
    )


def clock_skew(clock: float, sent_at: float, received_at: float) -> float:
    """Return the minimum skew, in seconds, of a remote clock read between `sent_at` and `received_at`."""
    # A clock of 0 comes from a release that does not report one.
    if sent_at <= clock <= received_at or not clock:
        return 0.0
    return clock - sent_at if clock < sent_at else clock - received_at


async def probe_endpoint(
    bus: Client, node: int, target: str, request: Callable[[DcmMethods], Awaitable[object]]
) -> ProbeResult:
    """Probe one endpoint of a node with a request."""
    # The public key after "#" is needed to connect, but is left out of the report, which must be small.
    endpoint = target.partition("#")[0]
    try:
        await request(call_dcm(bus, node=target, timeout=PROBE_TIMEOUT_SECONDS))
    except NO_RESPONSE_ERRORS as error:
        return ProbeResult(node, endpoint, _KEY_SUFFIX.sub("", error.message)[:MAX_PROBLEM_LENGTH])
    except CoveyError:
        # An error response also shows that the endpoint is reachable.
        pass
    return ProbeResult(node, endpoint)


async def find_linked_nodes(bus: Client, report: NodeReport) -> tuple[int, ...]:
    """Return the nodes that failed every probe, but respond over the link that the bus ordinarily uses."""

    async def responds(node: int) -> bool:
        try:
            await ping(bus, "bus", node=node, timeout=PROBE_TIMEOUT_SECONDS)
        except CoveyError:
            return False
        return True

    reached = {probe.node for probe in report.probes if not probe.problem}
    failed = sorted({probe.node for probe in report.probes} - reached)
    return tuple(compress(failed, await asyncio.gather(*map(responds, failed))))


# --- before a define ------------------------------------------------------------------------------------------


def probe_members(bus: Client, pending: PendingDefine) -> list[Coroutine[Any, Any, ProbeResult]]:
    """Return probes of the members that can resolve this define if its coordinator fails."""
    # All have the node number 0, so they count as one peer and reaching any member is enough.
    return [_probe_join_port(bus, target) for target in pending.resolvers]


def probe_new_node(bus: Client, address: str, prepared: Prepared) -> list[Coroutine[Any, Any, ProbeResult]]:
    """Return probes of the new node's addresses. `address` has already responded."""
    node = NodeDefinition(0, prepared.name, prepared.id, "", prepared.addresses, prepared.port, prepared.key)
    targets = zip(node.endpoints(), join_endpoints(node), strict=True)
    others = [_probe_join_port(bus, target) for endpoint, target in targets if endpoint != address]
    return [_already_reached(address), *others]


async def _probe_join_port(bus: Client, target: str) -> ProbeResult:
    # A join port has no ping. Every release refuses this request at once, without asking the registry.
    return await probe_endpoint(bus, 0, target, lambda dcm: dcm.whereabouts(cluster_id=""))


async def _already_reached(endpoint: str) -> ProbeResult:
    return ProbeResult(0, endpoint)


# --- a node without a responding daemon -----------------------------------------------------------------------


def check_stopped_node(state_dir: Path) -> list[Finding]:
    """Check a node whose daemon does not respond. Read-only; blocks."""
    layout = Layout(state_dir)
    if not layout.state_dir.is_dir():
        hint = "pass the folder set by `node: {state_dir: …}` in the node's YAML as --state"
        return [Finding("doctor.no_folder", "error", None, f"there is no folder {layout.state_dir}", hint)]
    pid = lock_holder(layout.lock)
    if pid:
        hint = "check that process and its log; it may be suspended"
        message = f"the daemon of {layout.state_dir}, process {pid}, does not respond"
        findings = [Finding("doctor.hung", "error", None, message, hint)]
        # The holder is "unknown" if the lock file has no pid in it yet.
        findings += check_file_limit(None, "the daemon", open_files_limit(int(pid))) if pid.isdecimal() else ()
    else:
        hint = "run `covey node start FILE`, or start the system service"
        findings = [Finding("doctor.no_daemon", "error", None, f"no daemon is running on {layout.state_dir}", hint)]
    try:
        store = Store(layout)
        for cluster_id in sorted(store.clusters().defined()):
            for type_, (path, kind) in store.files(cluster_id).items():
                read_document(path, kind, type_)
    except LocalDamaged as error:
        findings.append(Finding("doctor.damaged_file", "error", None, error.message, error.hint))
    return [*findings, *check_disk_space(None, "this host", *disk_space(layout.state_dir))]


def stopped_node_findings(state_dir: Path) -> list[dict[str, Any]]:
    """Return `check_stopped_node` as plain data."""
    findings: list[dict[str, Any]] = msgspec.to_builtins(check_stopped_node(state_dir))
    return findings


def interface_mtus(addresses: Iterable[str]) -> dict[str, int]:
    """Return the interface MTU for each of these local addresses."""
    hosts = {address.partition("/")[0] for address in addresses}
    by_number = {interface.number: interface.mtu for interface in interfaces.interfaces()}
    return {
        str(address.value.ip): by_number[address.interface]
        for address in interfaces.addresses()
        if str(address.value.ip) in hosts and address.interface in by_number
    }


def find_mtu_mismatches(paths: Iterable[tuple[str, str]], mtus: Mapping[str, int]) -> tuple[MtuMismatch, ...]:
    """Return the (source, target) paths whose MTU is below the source interface's. Blocks."""

    def measure(path: tuple[str, str]) -> MtuMismatch | None:
        source, target = path
        size = min(mtus[source], MAX_PACKET_BYTES)
        try:
            result = measure_path_mtu(source, target, size)
        except OSError:
            # The address or the route has disappeared.
            return None
        return MtuMismatch(source, target, size, result) if result is not None and result < size else None

    measurable = [path for path in paths if path[0] in mtus]
    if not measurable:
        return ()
    # The threads spend their time waiting, so each path gets one.
    with ThreadPoolExecutor(len(measurable)) as threads:
        return tuple(result for result in threads.map(measure, measurable) if result)


def open_files_limit(pid: int = 0) -> int:
    """Return the hard limit on open files of a process (0: this one), or 0 if it cannot be read."""
    try:
        return resource.prlimit(pid, resource.RLIMIT_NOFILE)[1]
    except OSError:
        return 0


def disk_space(directory: Path) -> tuple[int, int]:
    """Return the free and the used bytes on a directory's file system."""
    usage = shutil.disk_usage(directory)
    return usage.free, usage.used


def lock_holder(lock: Path) -> str:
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
