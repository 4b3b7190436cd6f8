"""Collects facts about this host and its links for `covey doctor`, also when the daemon does not respond."""

import os
import resource
import shutil
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import msgspec
from covey.bus.rpc.calls.fan_out import call_each, without_errors
from covey.bus.rpc.client import Client
from covey.bus.rpc.typed.interface import ping
from covey.bus.server.interface import call_broker
from covey.components.dcm.membership import preflight_probes
from covey.components.dcm.network.path_mtu import measure_path_mtu
from covey.components.dcm.settings import PROBE_TIMEOUT_SECONDS
from covey.components.dcm.storage.layout import Layout
from covey.components.dcm.storage.lock import lock_holder
from covey.components.dcm.storage.store import Store, read_document
from covey.components.interfaces.health import Finding, MtuMismatch, NodeReport, ProbeResult
from covey.controllers.host import interfaces
from covey.errors import LocalDamaged

from .checks import check_disk_space, check_file_limit

MAX_PACKET_BYTES = 65535
"""Maximum IP packet size; the loopback interface reports one byte more."""

MAX_PROBE_BYTES = 9000
"""The most data in a probe: enough to fill a jumbo frame."""


async def probe_path(bus: Client, node: int, target: str, mtu: int) -> ProbeResult:
    """Probe an endpoint with data that fills a packet in each direction, because a path may drop only those."""
    data = os.urandom(min(mtu, MAX_PROBE_BYTES))  # Random data does not compress.
    broker = call_broker(bus, node=target, timeout=PROBE_TIMEOUT_SECONDS)
    return await preflight_probes.probe_endpoint(node, target, broker.echo(data=data))


async def find_linked_nodes(bus: Client, report: NodeReport) -> tuple[int, ...]:
    """Return the nodes that failed every probe, but respond over the link that the bus ordinarily uses."""

    reached = {probe.node for probe in report.probes if not probe.problem}
    failed = sorted({probe.node for probe in report.probes} - reached)
    outcomes = await call_each(failed, lambda node: ping(bus, "bus", node=node, timeout=PROBE_TIMEOUT_SECONDS))
    return tuple(without_errors(outcomes))


def check_stopped_node(state_dir: Path) -> list[Finding]:
    """Check a node whose daemon does not respond. Read-only; blocks."""
    layout = Layout(state_dir)
    if not layout.state_dir.is_dir():
        hint = "pass the directory set by `node: {state_dir: …}` in the node's YAML as --state"
        return [Finding("doctor.no_folder", "error", None, f"there is no directory {layout.state_dir}", hint)]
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
    is_private = os.path.lexists(layout.dcm) and not os.access(layout.dcm, os.X_OK)
    try:
        store = Store(layout)
        for cluster_id in () if is_private else sorted(store.clusters().defined()):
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
