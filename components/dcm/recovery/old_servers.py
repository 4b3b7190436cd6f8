"""Checks whether a cluster's registry servers still run, before a recovery starts a second copy of it.

The `Hello` of enrolment needs the cluster's secret, but no node key that the servers know. Without the secret, the only
sign of a running daemon is that its peer port accepts connections.
"""

import asyncio
import socket
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Literal, NamedTuple

from covey.components.dcm.definitions import NodeDefinition
from covey.components.dcm.enrolment.addressing import LocalHost
from covey.components.dcm.enrolment.datagrams import Contact, contact_server
from covey.components.dcm.enrolment.messages import INACTIVE_MEMBER
from covey.components.dcm.network.resolver import lookup_host
from covey.components.dcm.settings import MAX_HELLO_ADDRESSES
from covey.config.cluster import Server
from covey.config.cluster_secret import read_secrets
from covey.errors import SecretFileError

from .restore_backup import HostIdentity, RestorePlan

LOOKUP_TIMEOUT_SECONDS = 3.0
CONNECT_TIMEOUT_SECONDS = 2.0


class OldServer(NamedTuple):
    """A server that is `running` the cluster, has `left` it, or whose state is `unknown` for a `reason`.

    The daemon of an `inactive` one runs and has the cluster's data, but waits for a quorum, is offline or has failed.
    A `listening` one could not be asked, but its peer port accepts connections.
    """

    name: str
    state: Literal["running", "inactive", "listening", "left", "unknown"]
    reason: str = ""


async def probe_old_servers(config: Any, host: HostIdentity, plan: RestorePlan) -> list[OldServer]:
    """Probe the servers in the backup, and those that the node file lists, since they may have been added later.

    This node is left out: the lock of its state directory shows whether a daemon runs here.
    """
    local_host, section = LocalHost(socket.gethostname(), host.addresses, host.port), config.cluster
    targets = {
        node.name: _peer_ports(node)
        for node in plan.old_servers
        if not any(local_host.is_server(each, [each.host]) for each in _peer_ports(node))
    }
    secrets: Sequence[str] = ()
    problem = "was not asked, because the node file has no `cluster.secret`"
    if section is not None and section.secret is not None:
        try:
            secrets = read_secrets(section.secret.file)
        except SecretFileError as error:
            problem = f"was not asked: {error.message}"
        known = {target for each in targets.values() for target in each}
        listed = section.endpoints(host.port)
        for server, addresses in zip(listed, await asyncio.gather(*map(_resolve, listed)), strict=True):
            found = [Server(address, server.port) for address in addresses]
            if known.isdisjoint(found) and not local_host.is_server(server, addresses):
                targets.setdefault(server.host, []).extend(found)

    async def probe(name: str, addresses: list[Server]) -> OldServer:
        if section is None or not secrets:
            return OldServer(name, "listening" if await _accepts_connections(addresses) else "unknown", problem)
        if not addresses:
            return OldServer(name, "unknown", "could not be resolved")
        # A node listens for datagrams on its peer port + 1. The key is only a label in a `Hello`.
        contacts = (
            contact_server(each.host, each.port + 1, local_host.source_for(each.host), "", secrets)
            for each in addresses
        )
        return _classify(name, await asyncio.gather(*contacts), plan.replica.cluster.id, section.name)

    return await asyncio.gather(*(probe(name, addresses) for name, addresses in targets.items()))


async def find_listening(nodes: Sequence[NodeDefinition]) -> list[str]:
    """Return the names of the nodes whose peer port accepts connections."""
    results = await asyncio.gather(*(_accepts_connections(_peer_ports(node)) for node in nodes))
    return [node.name for node, accepts in zip(nodes, results, strict=True) if accepts]


def _peer_ports(node: NodeDefinition) -> list[Server]:
    return [Server(address, node.port) for address in node.hosts()]


async def _accepts_connections(addresses: Sequence[Server]) -> bool:
    async def connect(address: Server) -> bool:
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_SECONDS):
                _, writer = await asyncio.open_connection(address.host, address.port)
        except OSError:  # This includes TimeoutError.
            return False
        writer.close()
        return True

    return any(await asyncio.gather(*map(connect, addresses)))


async def _resolve(server: Server) -> list[str]:
    with suppress(TimeoutError):
        async with asyncio.timeout(LOOKUP_TIMEOUT_SECONDS):
            return (await lookup_host(server.host))[:MAX_HELLO_ADDRESSES]
    return []


def _classify(name: str, responses: Sequence[Contact | str], cluster_id: str, cluster_name: str) -> OldServer:
    """Judge a server by the responses at its addresses. `cluster_name` is the one in the node files.

    A node gives its cluster's id only while it is online. Otherwise the name and the secret must do as evidence.
    """
    statuses = [response.status for response in responses if isinstance(response, Contact)]
    if not statuses:
        return OldServer(name, "unknown", str(responses[0]))
    if any(status.cluster_id == cluster_id for status in statuses):
        return OldServer(name, "running")
    if any(status.holds == INACTIVE_MEMBER and status.name == cluster_name for status in statuses):
        return OldServer(name, "inactive")
    if undecided := [status.holds for status in statuses if status.holds and not status.cluster_id]:
        return OldServer(name, "unknown", f"has a running daemon that {undecided[0]}")
    return OldServer(name, "left")
