"""Finds the declared packages that a node still lacks, which keep it from being ready."""

from collections.abc import Iterator
from typing import Protocol

from covey.bus.rpc.client import Client
from covey.bus.rpc.typed.interface import Interface
from covey.components.interfaces.plugins import PluginObstacle
from covey.components.management.declared.node.state.workload import Workload
from covey.components.resources.messages import SERVICE
from covey.controllers.packages.manifest import PACKAGE_ATTRIBUTE


class _PackageMethods(Protocol):
    async def declared_packages_missing(self) -> list[PluginObstacle]: ...


_call_resources = Interface(SERVICE, _PackageMethods)


async def fetch_missing_packages(bus: Client) -> list[PluginObstacle]:
    """Ask this node's Resource Manager for the packages that it lacks. Raises CoveyError."""
    return await _call_resources(bus).declared_packages_missing()


def find_missing_packages(workload: Workload, *, is_rolling_out: bool) -> Iterator[PluginObstacle]:
    """Yield each package that the node is about to get or to switch, or of which it cannot start any version.

    A first version whose rollout has halted is not expected any more. One that failed as an update has left the
    former version running.
    """
    if is_rolling_out:
        for name, declaration in workload.assignment.lacking.items():
            if declaration.is_package and not declaration.tombstone:
                yield PluginObstacle(f"it waits for its turn to get resources/{name}")
    for name, entry in workload.entries.items():
        if not entry.declaration.is_package or entry.declaration.tombstone:
            continue
        attributes = workload.observe(entry.declaration.cls).attributes(entry.id) or {}
        if entry.standing == "busy":
            yield PluginObstacle(f"resources/{name} has not started yet")
        elif entry.standing == "failed" and not attributes.get(PACKAGE_ATTRIBUTE):
            yield PluginObstacle(f"resources/{name} failed: {entry.reason}", failed=True)
