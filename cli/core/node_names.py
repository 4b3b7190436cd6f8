"""Node arguments: their completion, and the lookups that only commands need."""

from contextlib import suppress
from typing import TYPE_CHECKING

import click
from covey.components.operations.node_numbers import node_number
from covey.errors import CoveyError, NotFound

from .options import Converter, Settings
from .session import Session, connect_to_node

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem
    from covey.components.interfaces.health import NodeStatus

COMPLETION_TIMEOUT_SECONDS = 1.0
"""Timeout in seconds for shell completion of node names."""

LOOKUP_TIMEOUT_SECONDS = 2.0


class NodeName(Converter):
    """A node number or name, with shell completion from the local daemon."""

    name = "node"

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        import asyncio

        from click.shell_completion import CompletionItem
        from covey.components.interfaces.dcm import call_dcm

        async def list_nodes() -> list[NodeStatus]:
            async with (
                asyncio.timeout(COMPLETION_TIMEOUT_SECONDS),
                connect_to_node((ctx.find_object(Settings) or Settings()).state_directory) as bus,
            ):
                return await call_dcm(bus, timeout=COMPLETION_TIMEOUT_SECONDS).node_ls()

        nodes: list[NodeStatus] = []
        with suppress(CoveyError, TimeoutError, OSError):  # Without a daemon there are no completions.
            nodes = asyncio.run(list_nodes())
        matches = [node for node in nodes if node.name.startswith(incomplete)]
        return [CompletionItem(node.name, help=f"node {node.number}") for node in matches]


NODE = NodeName()


async def lookup_node_names(session: Session) -> dict[int, str]:
    """Return the nodes' names by number. A failure gives none, because output can show the numbers instead."""
    try:
        return {node.number: node.name for node in await session.dcm(timeout=LOOKUP_TIMEOUT_SECONDS).node_ls()}
    except CoveyError:
        return {}


async def identify_node(session: Session, name_or_number: str) -> list[str]:
    """Return a node's definition id, which distinguishes it from a later one with the same name or number."""
    number = await node_number(session, name_or_number)
    return [node.definition_id for node in await session.dcm().node_ls() if node.number == number]


async def require_node(session: Session, number: int) -> None:
    """Raise NotFound if no node has this number."""
    if all(node.number != number for node in await session.dcm().node_ls()):
        raise NotFound(f"no node has the number {number}", "`covey node ls` lists the nodes")
