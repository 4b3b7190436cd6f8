"""The option `--node NODE|all` of the commands that list, restart and reload plugins."""

from collections.abc import Awaitable, Callable, Iterator
from typing import TypedDict

import click
from covey.cli.core.node_names import NODE, require_node
from covey.cli.core.output import Block
from covey.cli.core.session import Render, Session, run_query
from covey.components.operations.node_numbers import node_number
from covey.errors import CoveyError, NotFound

node_or_all_option = click.option(
    "--node",
    type=NODE,
    metavar="NODE|all",
    help="Node number or name, or all online nodes, one after the other (default: the local node).",
)

type NodeRequest[T] = Callable[[Session, int | None], Awaitable[T]]
"""What a command does on one node, given by its number. None is the local node."""


class NodeResult[T](TypedDict):
    """An element of the output of `--node all`."""

    node: int
    node_name: str
    result: T


def run_on_nodes[T](
    node: str | None,
    request: NodeRequest[T],
    render: Render[T],
    *,
    timeout: float = 10.0,
    code: Callable[[T], int] = lambda result: 0,
) -> int:
    """Like `run_query`, on the nodes that the option selects. Each has the whole timeout."""

    async def request_one(session: Session) -> T:
        return await request(session, await _find_target(session, node))

    def render_all(results: list[NodeResult[T]]) -> Iterator[Block]:
        for each in results:
            yield f"{each['node_name']}:"
            yield from render(each["result"])

    if node != "all":
        return run_query(request_one, render, timeout=timeout, code=code)
    return run_query(
        lambda session: _request_all(session, request, code),
        render_all,
        timeout=timeout,
        code=lambda results: max((code(each["result"]) for each in results), default=0),
    )


async def _find_target(session: Session, node: str | None) -> int | None:
    if node is None:
        return None
    number = await node_number(session, node)
    await require_node(session, number)
    return None if number == session.bus.node.number else number


async def _request_all[T](session: Session, request: NodeRequest[T], code: Callable[[T], int]) -> list[NodeResult[T]]:
    """Go through the online nodes, and stop at the first failure, so that broken code does not reach the others.

    A node that lacks the plugin is skipped, unless all do.
    """
    own_number = await node_number(session, None)
    nodes = await session.dcm().node_ls()
    if offline := [each.name for each in nodes if each.state != "online"]:
        session.warnings.append(f"skipped because not online: {', '.join(offline)}")
    online = [each for each in nodes if each.state == "online"]
    results: list[NodeResult[T]] = []
    lacking: list[NotFound] = []
    for position, node in enumerate(online, 1):
        session.restart_timeout(session.timeout)
        first_warning = len(session.warnings)
        try:
            result = await request(session, None if node.number == own_number else node.number)
        except NotFound as error:
            lacking.append(error)
            session.warnings.append(f"skipped {node.name}: {error.message}")
            continue
        except CoveyError as error:
            done = ", ".join(each["node_name"] for each in results) or "no node"
            error.message = f"{node.name}: {error.message}; stopped there, after {done}"
            raise
        session.warnings[first_warning:] = [f"{node.name}: {text}" for text in session.warnings[first_warning:]]
        results.append(NodeResult(node=node.number, node_name=node.name, result=result))
        if code(result) and (remaining := [each.name for each in online[position:]]):
            session.warnings.append(f"stopped at {node.name}, before {', '.join(remaining)}")
            break
    if lacking and not results:
        raise lacking[0]
    return results
