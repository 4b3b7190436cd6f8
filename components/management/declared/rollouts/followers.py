"""Finds the dependants that are still *following* their sources: a node has yet to succeed with their newest values.

A node follows a source on another node outside a turn, so the rollout may be complete before that has failed.
"""

from typing import Protocol

from covey.bus.rpc.calls.fan_out import call_each, without_errors
from covey.bus.rpc.client import Client
from covey.bus.rpc.typed.interface import Interface
from covey.components.interfaces.dcm import call_dcm
from covey.components.resources.messages import SERVICE

RESPONSE_TIMEOUT_SECONDS = 2.0


class _PeerMethods(Protocol):
    async def declared_following(self) -> list[str]: ...


_call_peer = Interface(SERVICE, _PeerMethods)


async def fetch_following(bus: Client) -> set[str]:
    """Return the dependants that are following on some online node. Raises CoveyError.

    Read the rollout's status first, so that each node responds for the values of at least that rollout. A node that
    does not respond is left out, and so is one of 0.10.0, which lacks the method.
    """
    online = [node.number for node in await call_dcm(bus).node_ls() if node.state == "online"]

    async def ask(node: int) -> list[str]:
        return await _call_peer(bus, node=node, timeout=RESPONSE_TIMEOUT_SECONDS).declared_following()

    return {name for names in without_errors(await call_each(online, ask)).values() for name in names}
