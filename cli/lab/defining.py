"""Defines a lab's nodes, several at a time."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

from ...bus.rpc.retry_delay import RetryDelay
from ...errors import Busy, CompareFailed, NoQuorum, NotOnline, Overloaded, Preflight, ReadOnly, Timeout, Unreachable
from ..core.session import Session
from .layout import NODES_PER_SECOND, Lab, Node
from .progress import Progress

T = TypeVar("T")

JOINING = 12
"""Nodes that join at a time. They share membership views; more would only compete for the CPUs."""

JOIN_SECONDS = 15.0
"""How long a node that is not online yet keeps the next one waiting."""

RUNNABLE_PER_CPU, CPU_SECONDS = 8, 20.0
"""In a large lab, a join waits for up to this many seconds while more threads than this compete for each CPU."""

ATTEMPTS = 6
RETRY = (1.0, 8.0)
"""Attempts of a define that fails because the host is busy, and the back-off between them."""

_PASSING = (Busy, CompareFailed, NoQuorum, NotOnline, Overloaded, Preflight, ReadOnly, Timeout, Unreachable)


async def for_each(items: Iterable[T], at_once: int, work: Callable[[T], Awaitable[None]]) -> None:
    """Run `work` for the items in order, `at_once` at a time. The first error cancels the rest and is raised."""
    waiting = iter(items)

    async def worker() -> None:
        for item in waiting:
            await work(item)

    workers = [asyncio.ensure_future(worker()) for _ in range(at_once)]
    try:
        await asyncio.gather(*workers)
    finally:
        for each in workers:
            each.cancel()
        await asyncio.gather(*workers, return_exceptions=True)


async def define_nodes(
    lab: Lab, nodes: Sequence[Node], member: Session, progress: Progress, report: Callable[[str], None]
) -> None:
    """Define these nodes through a member of the cluster."""

    gate = asyncio.Lock()

    async def join(node: Node) -> None:
        if lab.nodes > NODES_PER_SECOND:
            await _spare_cpu(gate)
        async with progress.session(node) as own:
            token = str((await own.call("dcm", "node_prepare"))["token"]) if lab.mode == "curve" else None
            address = f"{node.addresses[0]}:{node.port}"
            await _define(member, node, address, token)
            report(f"{node.name} defined at {address}")
            await _settled(own)
        progress.step()

    progress.stage("defining nodes", len(nodes))
    await for_each(nodes, JOINING, join)


async def _spare_cpu(gate: asyncio.Lock) -> None:
    """Wait for the host to catch up. A join leaves work for many nodes, whose links time out if that piles up."""
    limit = RUNNABLE_PER_CPU * (os.cpu_count() or 1)
    with suppress(TimeoutError):
        async with asyncio.timeout(CPU_SECONDS), gate:
            while True:
                await asyncio.sleep(0.1)  # the previous join must show first
                if _runnable() <= limit:
                    return


def _runnable() -> int:
    """Return the number of threads on this host that run or wait for a CPU."""
    return int(Path("/proc/loadavg").read_text().split()[3].partition("/")[0])


async def _define(member: Session, node: Node, address: str, token: str | None) -> None:
    retry = RetryDelay(*RETRY)
    for attempt in range(1, ATTEMPTS + 1):
        again: dict[str, Any] = {"if_absent": True} if attempt > 1 else {}  # the previous attempt may have succeeded
        try:
            await member.call(
                "dcm",
                "node_define",
                node=None,
                address=address,
                name=node.name,
                number=node.number,
                token=token,
                **again,
            )
        except _PASSING:
            if attempt == ATTEMPTS or member.remaining_seconds < RETRY[1]:
                raise
            await retry.wait()
        else:
            return


async def _settled(own: Session) -> None:
    """Wait a while until a node is online or has failed."""
    with suppress(TimeoutError):
        async with asyncio.timeout(min(JOIN_SECONDS, own.remaining_seconds)), own.bus.subscribe("dcm.state") as states:
            async for event in states:
                if event.body["state"] in ("online", "failed"):
                    return
