"""Has the nodes try new routes before they are committed. `trial` makes the decisions.

The routes are tried on separate links, which close by themselves when idle. Traffic stays on the committed routes and
nothing is stored, so neither a refusal nor a crash leaves anything to undo.
"""

import asyncio
import os
from collections.abc import Collection
from contextlib import suppress

from covey.bus.peers.endpoints import with_source
from covey.bus.rpc.client import Client
from covey.bus.server.interface import call_broker
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.liveness import call_liveness
from covey.config.host_port import endpoint
from covey.errors import CoveyError, Refused

from .topology import Networks
from .trial import Path, Trial, TrialReport

PATH_TIMEOUT_SECONDS = 2.5

REPORT_TIMEOUT_SECONDS = 4.0
"""Seconds for a node to try all its paths. Two attempts fit in a call's default timeout."""

PAYLOAD_BYTES = 10_000
"""More than a jumbo frame holds, so that a path that loses full-size packets fails."""


async def confirm_routes(bus: Client, old: Networks, new: Networks, servers: Collection[int]) -> list[str]:
    """Raise Refused unless the nodes can still reach each other in `new`. Return warnings about what is unknown."""
    # A node that has just failed is still in the view, and a busy one can miss the timeout.
    # A refusal therefore counts only if a second trial confirms it.
    with suppress(Refused):
        return await _run_trial(bus, old, new, servers)
    return await _run_trial(bus, old, new, servers)


async def _run_trial(bus: Client, old: Networks, new: Networks, servers: Collection[int]) -> list[str]:
    status = await call_liveness(bus, timeout=REPORT_TIMEOUT_SECONDS).status()
    online = {member.number for member in status.view.members} if status.view else set()
    trial = await asyncio.to_thread(Trial, old, new, online, servers)
    requests = trial.requests()
    reports = await asyncio.gather(*(_request_report(bus, new, *request) for request in requests.items()))
    return trial.evaluate(dict(zip(requests, reports, strict=True)))


async def _request_report(bus: Client, networks: Networks, number: int, paths: Collection[Path]) -> TrialReport:
    by_target = {}
    for path in paths:
        node = networks.nodes[path.node]
        by_target[with_source(endpoint(path.host, node.port), node.key, path.source)] = path
    try:
        working = await call_dcm(bus, node=number, timeout=REPORT_TIMEOUT_SECONDS).network_try(
            targets=sorted(by_target)
        )
    except CoveyError as error:
        return TrialReport(error=error.message)
    return TrialReport(frozenset(by_target[target] for target in working))


async def responding_targets(bus: Client, targets: Collection[str]) -> list[str]:
    """Return those of the link addresses at which a broker responds."""
    payload = os.urandom(PAYLOAD_BYTES)  # Compression must not shrink it.

    async def responds(target: str) -> bool:
        try:
            await call_broker(bus, node=target, timeout=PATH_TIMEOUT_SECONDS).echo(data=payload)
        except CoveyError:
            return False
        return True

    results = await asyncio.gather(*map(responds, targets))
    return [target for target, result in zip(targets, results, strict=True) if result]
