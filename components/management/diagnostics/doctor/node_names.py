"""Finds the names that settings use although no node has them, and the hosts that wait for an administrator."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from covey.bus.rpc.client import Client
from covey.components.dcm.definitions import NodeDefinition
from covey.components.dcm.membership.excluded_hosts import (
    ExcludedHost,
    StrandedHost,
    read_excluded_hosts,
    read_refused_addresses,
    read_stranded_hosts,
)
from covey.components.dcm.membership.replacement import WAITING_PREFIX, Successor, read_successors
from covey.components.dcm.node.name_uses import read_settings_by_name
from covey.components.interfaces.health import Finding
from covey.config.hints.suggestions import format_some
from covey.errors import CoveyError


async def check_node_names(
    bus: Client, cluster_name: str, nodes: Mapping[int, NodeDefinition], members: Collection[int]
) -> list[Finding]:
    """Return the findings, given the `members` of the view. This needs a quorum."""
    try:
        settings = await read_settings_by_name(bus)
        waiting = await read_successors(bus, WAITING_PREFIX)
        excluded = await read_excluded_hosts(bus)
        stranded = await read_stranded_hosts(bus, [node for node in nodes.values() if node.number in members])
        refused = await read_refused_addresses(bus, nodes.values(), stranded)
    except CoveyError as error:
        message = f"the node names in the settings could not be checked: {error.message}"
        return [Finding("doctor.former_name", "warning", None, message, "see `covey cluster dump`")]
    findings = []
    for name in sorted(settings.keys() - {node.name for node in nodes.values()}):
        message = f"no node is named {name}, so it is ignored in {format_some(settings[name])}"
        hint = "remove it there, unless a later node is to get that name and those settings"
        findings.append(Finding("doctor.former_name", "warning", None, message, hint))
    by_definition = {node.definition_id: node for node in nodes.values()}
    for successor in waiting:
        if node := by_definition.get(successor.predecessor):
            findings.append(_describe_waiting_host(successor, node, is_online=node.number in members))
    findings += [_describe_excluded_host(host, name) for host, name in excluded.items()]
    return findings + list(_describe_stranded_hosts(stranded, refused, cluster_name))


def _describe_stranded_hosts(
    hosts: Iterable[StrandedHost], refused: Sequence[str], cluster_name: str
) -> Iterator[Finding]:
    """Warn of each host that has made a claim, and of the `refused` addresses together: a host may have several."""
    hint = (
        "if such a host was defined after the backup, run `covey node offline --wait` and `covey node forget "
        f"{cluster_name}` on it. It then enrols by itself if it has the cluster's secret; otherwise run `covey node "
        "prepare` on it, and `covey node define ADDRESS --token TOKEN` here. To leave it out, stop covey on it"
    )
    for host in hosts:
        subject = f"the host {host.claim.name} at {' and '.join(host.claim.endpoints)}"
        message = f"{subject} claims to be a node, but the registry has no record of that, as after a restore"
        yield Finding("doctor.stranded", "warning", None, message, hint)
    if refused:
        message = f"hosts that the recovered registry does not list try to connect as nodes, from {', '.join(refused)}"
        yield Finding("doctor.stranded", "warning", None, message, hint)


def _describe_excluded_host(host: ExcludedHost, name: str) -> Finding:
    """Warn of a host that is refused because it has the name, id or public key of the former node `name`."""
    place = " and ".join(host.endpoints)
    message = f"the host {host.name} at {place} cannot enrol, because the node {name} was undefined or replaced"
    hint = f"to let it in, run `covey node readmit {name}`; otherwise stop covey on that host"
    return Finding("doctor.enrolment", "warning", None, message, hint)


def _describe_waiting_host(host: Successor, node: NodeDefinition, *, is_online: bool) -> Finding:
    hint = "give that host a name, an id and an address of its own"
    if is_online:
        message = f"{host} cannot enrol, because it conflicts with {node.name}, which is online"
    else:
        message = f"{host} is waiting to replace {node.name}"
        hint = f"run `covey node replace {node.name}`, or {hint}"
    return Finding("doctor.enrolment", "warning", node.number, message, hint)
