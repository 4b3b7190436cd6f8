"""`covey call` for a method that returns a stream."""

import asyncio
import sys
from typing import Any

from covey.bus.rpc.streams.reader import wait_for_items
from covey.cli.core.options import settings
from covey.cli.core.output import Stream, binary_field, format_value, write, write_bytes
from covey.cli.core.session import Session, run_in_session


def print_stream(service: str, verb: str, arguments: dict[str, Any], node: str | None) -> int:
    """Print a stream's items as they arrive, and return the exit code."""
    output = Stream(settings())
    is_structured = settings().output in ("json", "yaml")

    def print_items(items: list[Any]) -> None:
        for item in items:
            if is_structured:
                output.line({"item": item} | binary_field("item", item), "")
            elif isinstance(item, bytes) and not sys.stdout.isatty():
                write_bytes(item)
            else:
                write(item if isinstance(item, str) else format_value(item))
                sys.stdout.flush()

    async def follow(session: Session) -> int:
        bus = session.bus
        cluster = bus.node.cluster_id if settings().cluster is not None else ""
        timeout = session.remaining_seconds
        async with bus.stream(service, verb, arguments, node=node, timeout=timeout, cluster=cluster) as stream:
            while arrived := await wait_for_items(stream):
                items = list(arrived)
                arrived.clear()
                await asyncio.to_thread(print_items, items)  # A full pipe must not hold up the stream's renewals.
        return 0

    return run_in_session(follow, endless=True)
