"""`covey ping`: measure round-trip time to a service."""

from contextlib import suppress
from typing import Any

import click
from covey.bus.text.node_names import NodeFormatter
from covey.cli.core.command_types import standalone_command
from covey.cli.core.output import Block
from covey.cli.core.session import Session, run_query
from covey.cli.tap.sources.brokers import fetch_names
from covey.components.operations.node_numbers import node_number
from covey.errors import CoveyError, NoService, UsageError

STARTUP_LOSS_COUNTERS = ("no_target", "notes_dropped")
"""Counters of messages sent to a service before it started. These are normal during startup."""


@standalone_command("ping", examples=["covey ping registry", "covey ping dcm@n2 --count 5 -o json"])
@click.argument("target", metavar="SERVICE[@NODE]")
@click.option(
    "--count", type=click.IntRange(1, 1000), default=3, show_default=True, metavar="N", help="Number of requests."
)
def command(target: str, count: int) -> int:
    """Measure round-trip time to a service on any node.

    SERVICE is a name on the bus, such as dcm, registry, liveness, groups, resources or bus (the broker). NODE is a
    number or name and defaults to the local node. Requests are sent back to back. Exits with code 7 if the service does
    not respond.
    """
    service, separator, node_argument = target.partition("@")
    if not service or (separator and not node_argument):
        raise UsageError(f"{target!r} is not SERVICE or SERVICE@NODE", "for example: covey ping registry@n2")
    node_names = NodeFormatter()

    async def request(session: Session) -> Any:
        import asyncio

        from covey.bus.rpc.typed.interface import ping

        from .service_hints import improve_hint

        number = await node_number(session, node_argument) if node_argument else None
        now = asyncio.get_running_loop().time
        times = []
        for _ in range(count):
            start = now()
            try:
                await ping(session, service, node=number)
            except NoService as error:
                if node_argument or not await _is_node(session, service):
                    await improve_hint(session, error, service, lambda name: f"ping {service}@{name}")
                    raise
                hint = f"ping one of its services: covey ping dcm@{service}"
                raise UsageError(f"{service!r} is a node, not a service", hint) from None
            times.append(round((now() - start) * 1000, 3))
        node_names.update(await fetch_names(session))
        reached = session.bus.node.number if number is None else number
        return {
            "service": service,
            "node": reached,
            **node_names.field(reached),
            "rtt_ms": times,
            "route": _route(session, service, number),
            "lost": await _loss_counters(session, number),
        }

    return run_query(request, lambda data: _render(data, node_names))


async def _is_node(session: Session, name: str) -> bool:
    try:
        await node_number(session, name)
    except CoveyError:
        return False
    return True


def _route(session: Session, service: str, number: int | None) -> list[str]:
    local_number = session.bus.node.number
    hops = [session.bus.name, f"broker@{local_number}"]
    if number not in (None, local_number):
        hops.append(f"broker@{number}")
    return [*hops, f"{service}@{local_number if number is None else number}"]


async def _loss_counters(session: Session, number: int | None) -> dict[str, dict[str, int]]:
    """Return the loss counters of the reachable brokers on the route."""
    local_number = session.bus.node.number
    counters = {}
    for node in dict.fromkeys((local_number, local_number if number is None else number)):
        with suppress(CoveyError):
            counters[f"broker@{node}"] = (await session.broker(node=node).status()).losses
    return counters


def _render(data: dict[str, Any], node_names: NodeFormatter) -> list[Block]:
    times = data["rtt_ms"]
    route = [node_names.address(hop) for hop in data["route"]]
    lines: list[Block] = [f"{route[-1]}: {time:.3f} ms" for time in times]
    if len(times) > 1:
        lines.append(f"min {min(times):.3f}, mean {sum(times) / len(times):.3f}, max {max(times):.3f} ms")
    for broker, losses in data["lost"].items():
        lost = {name: count for name, count in losses.items() if name not in STARTUP_LOSS_COUNTERS}
        if lost:
            summary = ", ".join(f"{name} {count}" for name, count in lost.items())
            lines.append(f"dropped or rejected by {node_names.address(broker)} since startup: {summary}")
    return [*lines, "route: " + " > ".join(route)]
