"""Asks the nodes what they provide, and finds the reasons why they cannot run a package."""

from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

from covey.bus.rpc.calls.fan_out import call_each, without_errors
from covey.components.dcm.node.cluster_queries import online_members
from covey.components.dcm.node.state import LocalNode
from covey.config.hints.suggestions import format_some
from covey.controllers.packages.manifest import Manifest
from covey.controllers.packages.platform import find_misfits
from covey.plugins.discovery import OWN_PACKAGE, RESERVED
from packaging.utils import canonicalize_name

from .trials import Host, call_package_trials

HOST_TIMEOUT_SECONDS = 10.0

USE_PIP = "install the plugin with pip instead"


class Obstacle(NamedTuple):
    """Why a package cannot be shipped."""

    message: str
    hint: str = ""


async def survey_hosts(local_node: LocalNode) -> dict[str, Host]:
    """Return the nodes that respond, by name, starting with this one."""
    bus, own = local_node.bus, local_node.require_replica().node.number
    numbers = dict.fromkeys([own, *sorted((await online_members(bus)).keys() & local_node.nodes.keys())])
    outcomes = await call_each(
        numbers, lambda node: call_package_trials(bus, node=node, timeout=HOST_TIMEOUT_SECONDS).package_host()
    )
    hosts = without_errors(outcomes)
    return {local_node.nodes[number].name: hosts[number] for number in numbers if number in hosts}


def find_obstacles(name: str, manifest: Manifest, nodes: Collection[str], hosts: Mapping[str, Host]) -> list[Obstacle]:
    """Return why some of the `nodes` cannot run the plugin `name`. Equal reasons are merged."""
    if name in RESERVED or any(host.installed.get(name) == OWN_PACKAGE for host in hosts.values()):
        return [Obstacle(f"'{name}' is the name of a built-in plugin", "give the entry point another name")]
    nodes_by_obstacle: dict[Obstacle, list[str]] = {}
    for node in sorted(hosts.keys() & nodes):
        for obstacle in list_host_obstacles(name, manifest, hosts[node]):
            nodes_by_obstacle.setdefault(obstacle, []).append(node)
    return [
        Obstacle(f"on {format_some(names)}, {obstacle.message}", obstacle.hint)
        for obstacle, names in nodes_by_obstacle.items()
    ]


def list_host_obstacles(name: str, manifest: Manifest, host: Host) -> Iterator[Obstacle]:
    """Yield why one node cannot run the plugin `name`."""
    if host.traits.is_inline:
        yield Obstacle("`isolation: inline` allows no process for a shipped plugin", USE_PIP)
    other = host.installed.get(name)
    if other is not None and canonicalize_name(other) != canonicalize_name(manifest.name):
        yield Obstacle(f"the package {other} already has a plugin '{name}'", "uninstall it, or rename one of them")
    for misfit in find_misfits(manifest, host.platform):
        yield Obstacle(misfit)
