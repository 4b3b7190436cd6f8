"""The versions of covey that the nodes are running."""

import asyncio

from covey.cli.core.session import Session
from covey.components.interfaces.health import NodeStatus
from covey.errors import CoveyError
from msgspec.structs import asdict

TIMEOUT_SECONDS = 1.0


class ListedNode(NodeStatus, frozen=True):
    """A node with its version of covey, which is None if the node does not respond."""

    version: str | None = None


async def add_versions(session: Session, nodes: list[NodeStatus]) -> list[ListedNode]:
    """Return the nodes with their versions, and warn if those differ."""
    timeout = min(TIMEOUT_SECONDS, session.remaining_seconds / 2)

    async def version_of(node: NodeStatus) -> str | None:
        number = None if node.number == session.bus.node.number else node.number
        if node.state == "offline" and number is not None:
            return None
        try:
            return await session.dcm(node=number, timeout=timeout).version()
        except CoveyError:
            return None

    versions = await asyncio.gather(*map(version_of, nodes))
    if len(known := sorted({version for version in versions if version})) > 1:
        session.warnings.append(f"the nodes run different versions of covey: {', '.join(known)}")
    return [ListedNode(**asdict(node), version=version) for node, version in zip(nodes, versions, strict=True)]
