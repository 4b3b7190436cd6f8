"""Endpoints of other DCMs: `HOST:PORT`, or `HOST:PORT#KEY` in mode curve. Pure: no I/O.

In mode curve, trusted nodes call the peer port and all others the join port (peer port + 1). Mode open has one port.
"""

from collections.abc import Iterable

from covey.config.host_port import join_host_port, split_host_port

from .definitions import NodeDefinition, NodeTable, ServerList


def peer_endpoints(node: NodeDefinition) -> list[str]:
    return [f"{endpoint}#{node.key}" if node.key else endpoint for endpoint in node.endpoints()]


def join_endpoints(node: NodeDefinition) -> list[str]:
    return [join_endpoint(endpoint, node.key) for endpoint in node.endpoints()]


def join_endpoint(endpoint: str, key: str) -> str:
    """Return the join endpoint that belongs to a peer endpoint. Without a key (mode open) they are the same."""
    if not key:
        return endpoint
    host, port = split_host_port(endpoint)
    return f"{join_host_port(host, port + 1)}#{key}"


def is_join_port(endpoint: str) -> bool:
    """Return whether an endpoint from `join_endpoints` is a separate join port."""
    return "#" in endpoint


def other_join_endpoints(node: NodeDefinition, servers: ServerList, table: NodeTable) -> list[str]:
    """Return the join endpoints of all other nodes, registry servers first."""
    numbers: Iterable[int] = dict.fromkeys([*servers.all, *sorted(table.nodes)])
    others = [table.nodes[number] for number in numbers if number in table.nodes and number != node.number]
    return [endpoint for other in others for endpoint in join_endpoints(other)]
