"""The `covey doctor` check for liveness probes that do not arrive, typically because a firewall blocks UDP."""

import asyncio
from collections.abc import Iterable, Iterator

from covey.bus.rpc.client import Client
from covey.components.interfaces.health import Finding
from covey.components.interfaces.liveness import call_liveness
from covey.config.hints.suggestions import format_some
from covey.config.host_port import host_of
from covey.errors import CoveyError

from .checks import Survey

PATHS_TIMEOUT_SECONDS = 3.0
"""Timeout in seconds for the path matrix."""

CONFIRM_DELAY_SECONDS = 2.5
"""Seconds before a blocked path is checked again. A node that has just joined may not have exchanged keys yet."""

Path = tuple[int, int, str]
"""The sending node, the receiving node and its address."""


async def blocked_paths(bus: Client) -> set[Path]:
    """Return the paths on which probes are lost. Empty if liveness does not respond."""
    paths = await _read_blocked_paths(bus)
    if paths:
        await asyncio.sleep(CONFIRM_DELAY_SECONDS)
        paths &= await _read_blocked_paths(bus)
    return paths


async def _read_blocked_paths(bus: Client) -> set[Path]:
    try:
        paths = await call_liveness(bus, timeout=PATHS_TIMEOUT_SECONDS).paths()
    except CoveyError:
        return set()
    # `arrives` is None while a path's state is unknown, which is not a fault.
    return {(path.from_node, path.to_node, path.to) for path in paths if path.arrives is False}


def check_udp_paths(survey: Survey, paths: Iterable[Path]) -> Iterator[Finding]:
    """Yield a finding for each address that probes do not reach. Other checks cover silent nodes and TCP faults."""
    online = {health.number: health for health in survey.health if health.state == "online"}
    no_tcp = {
        (health.number, host_of(probe.endpoint))
        for health in survey.health
        for probe in health.report.probes
        if probe.problem
    }
    senders: dict[tuple[int, str], list[str]] = {}
    for source, target, address in sorted(paths):
        if source in online and target in online and (source, address) not in no_tcp:
            senders.setdefault((target, address), []).append(online[source].name)
    for (target, address), names in sorted(senders.items()):
        node = online[target]
        sources = format_some(names, 4)
        yield Finding(
            "doctor.udp",
            "error",
            target,
            f"liveness probes from {sources} do not reach {node.name} at {address}, UDP port {node.port}",
            f"allow UDP port {node.port} between the nodes in every firewall on that path, in both directions",
        )
