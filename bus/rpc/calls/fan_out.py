"""Calls several nodes at the same time, so that neither the failure nor the silence of one affects the others."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping

from covey.errors import CoveyError


async def call_each[Node, T](nodes: Iterable[Node], call: Callable[[Node], Awaitable[T]]) -> dict[Node, T | CoveyError]:
    """Return each node's result or error, in the order of `nodes`. `call` must have a timeout."""

    async def outcome_of(node: Node) -> tuple[Node, T | CoveyError]:
        try:
            return node, await call(node)
        except CoveyError as error:
            return node, error

    return dict(await asyncio.gather(*map(outcome_of, nodes)))


def without_errors[Node, T](outcomes: Mapping[Node, T | CoveyError]) -> dict[Node, T]:
    """Return the results of the nodes whose call succeeded."""
    return {node: outcome for node, outcome in outcomes.items() if not isinstance(outcome, CoveyError)}
