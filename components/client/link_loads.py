"""Collects the load of a node's links from its broker and its registry server, and formats the figures."""

import asyncio

from covey.bus.counters import LinkLoad
from covey.bus.rpc.typed.interface import Caller
from covey.bus.server.interface import call_broker
from covey.bus.text.display_units import format_quantity
from covey.errors import CoveyError
from msgspec.structs import replace

TIMEOUT_SECONDS = 1.5

MAX_SENDERS_ASKED = 8
"""Links for which the other end is asked too. This bounds the cost in a large cluster."""

MAX_TOPICS_SHOWN = 3


async def fetch_own_loads(caller: Caller, node: int | None = None) -> list[LinkLoad] | None:
    """Return what a node (default: this one) knows of its links, or None if its broker cannot report that."""
    of_broker = await _fetch(caller, "bus", node)
    if not of_broker:
        return of_broker  # The node may be offline, and would count a call of its registry as a lost message.
    of_registry = await _fetch(caller, "registry", node)
    return of_broker + (of_registry or [])


async def fetch_loads(caller: Caller, node: int | None = None) -> list[LinkLoad] | None:
    """Like `fetch_own_loads`, with the senders' figures for the busiest incoming links. Faulty links come first."""
    loads = await fetch_own_loads(caller, node)
    if loads is None:
        return None
    outgoing = [load for load in loads if load.direction == "out"]
    incoming = [load for load in loads if load.direction == "in"]
    incoming.sort(key=lambda load: load.bytes_per_second, reverse=True)
    completed = await asyncio.gather(*(_ask_sender(caller, load) for load in incoming[:MAX_SENDERS_ASKED]))
    return sorted(
        [*outgoing, *completed, *incoming[MAX_SENDERS_ASKED:]],
        key=lambda load: (not load.congested, not load.lossy, -load.bytes_per_second),
    )


async def _ask_sender(caller: Caller, incoming: LinkLoad) -> LinkLoad:
    for load in await _fetch(caller, incoming.owner, incoming.from_node, incoming.to_node) or ():
        if load.direction == "out":
            return replace(load, direction="in")
    return incoming


async def _fetch(caller: Caller, owner: str, node: int | None, peer: int = 0) -> list[LinkLoad] | None:
    """Call a service that has the same method `links` as the broker."""
    try:
        return await call_broker(caller, service=owner, node=node, timeout=TIMEOUT_SECONDS).links(peer=peer)
    except CoveyError:  # The service is not running, or does not respond.
        return None


def format_rate(bytes_per_second: int) -> str:
    """Return a throughput in bits, as the rates of lines are given."""
    return str(format_quantity(8 * bytes_per_second, "bit/s"))


def format_topics(load: LinkLoad) -> str:
    """Return the topics that fill a link, such as `shop.ordered events 90%, registry.put 8%`."""
    parts = []
    for topic in load.topics[:MAX_TOPICS_SHOWN]:
        kind = " events" if topic.events else ""
        parts.append(f"{topic.topic}{kind} {topic.share:.0%}")
    return ", ".join(parts)
