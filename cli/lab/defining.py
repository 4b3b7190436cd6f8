"""Defines a lab's nodes, several at a time."""

import asyncio
import os
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from covey.bus.polling import Poll
from covey.bus.rpc.timing.retry_delay import RetryDelay
from covey.cli.core.session import Session
from covey.errors import (
    Busy,
    CompareFailed,
    NodeOnline,
    NoQuorum,
    NotOnline,
    Overloaded,
    Preflight,
    ReadOnly,
    Timeout,
    Unreachable,
)

from .layout import Lab, Node
from .progress import Progress

NODES_PER_WAVE = 16
"""Nodes that begin to join together, and so share membership views. More would only compete for the CPUs."""

SLOW_WAVE_SECONDS = 20.0
"""A wave that takes longer shows that the host is overloaded, so the next one has half as many nodes."""

JOIN_WAIT_SECONDS = 45.0
"""How long a node that is not online yet keeps the next wave waiting."""

MAX_RUNNABLE_PER_CPU, CPU_WAIT_SECONDS = 8, 15.0
"""A later wave waits for up to this many seconds while more threads than this compete for each CPU."""

MAX_DEFINE_ATTEMPTS = 6
RETRY_DELAY_SECONDS = (1.0, 8.0)
"""Attempts of a define that fails because the host is busy, and the back-off between them."""

_TRANSIENT_ERRORS = (Busy, CompareFailed, NoQuorum, NotOnline, Overloaded, Preflight, ReadOnly, Timeout, Unreachable)


async def for_each[T](items: Iterable[T], concurrency: int, work: Callable[[T], Awaitable[None]]) -> None:
    """Run `work` for the items in order, `concurrency` at a time. The first error cancels the rest and is raised."""
    remaining = iter(items)

    async def worker() -> None:
        for item in remaining:
            await work(item)

    workers = [asyncio.ensure_future(worker()) for _ in range(concurrency)]
    try:
        await asyncio.gather(*workers)
    finally:
        for task in workers:
            task.cancel()
        await asyncio.gather(*workers, return_exceptions=True)


async def define_nodes(
    lab: Lab, nodes: Sequence[Node], member: Session, progress: Progress, report: Callable[[str], None]
) -> None:
    """Define these nodes through a member of the cluster."""

    async def join(node: Node) -> None:
        async with progress.session(node) as node_session:
            address = f"{node.addresses[0]}:{node.port}"
            define = partial(_define_with_retries, member, node, address, node_session if lab.mode == "curve" else None)
            try:
                await define()
            except NodeOnline:
                # The node is joining under a definition that was rolled back, and erases it once it learns that.
                await _wait_for_state(node_session, "undefined")
                await define()
            report(f"{node.name} defined at {address}")
            await _wait_for_state(node_session, "online", "failed")
        progress.step()

    progress.stage("defining nodes", len(nodes))
    size, now = NODES_PER_WAVE, asyncio.get_running_loop().time
    while nodes:
        wave, nodes, started_at = nodes[:size], nodes[size:], now()
        await for_each(wave, size, join)
        if now() - started_at > SLOW_WAVE_SECONDS:
            size = max(size // 2, 1)
        if nodes:
            await _wait_for_spare_cpu()


async def _wait_for_spare_cpu() -> None:
    """Wait for the host to catch up. A join leaves work for many nodes, whose links time out if that piles up."""
    limit = MAX_RUNNABLE_PER_CPU * (os.cpu_count() or 1)
    async for _ in Poll(0.1, timeout=CPU_WAIT_SECONDS):
        if _runnable_threads() <= limit:
            return


def _runnable_threads() -> int:
    """Return the number of threads on this host that run or wait for a CPU, which psutil does not report."""
    return int(Path("/proc/loadavg").read_text().split()[3].partition("/")[0])


async def _define_with_retries(member: Session, node: Node, address: str, token_issuer: Session | None) -> None:
    """Each attempt has a new token, because one that the member gave up may have used the last one."""
    define = partial(member.dcm().node_define, address=address, name=node.name, number=node.number)
    retry = RetryDelay(*RETRY_DELAY_SECONDS)
    for attempt in range(1, MAX_DEFINE_ATTEMPTS + 1):
        try:
            token = (await token_issuer.dcm().node_prepare()).token if token_issuer else None
            # An earlier attempt may have succeeded.
            await (define(token=token, if_absent=True) if attempt > 1 else define(token=token))
        except _TRANSIENT_ERRORS:
            if attempt == MAX_DEFINE_ATTEMPTS or member.remaining_seconds < RETRY_DELAY_SECONDS[1]:
                raise
            await retry.wait()
        else:
            return


async def _wait_for_state(node_session: Session, *wanted: str) -> None:
    """Wait a while until a node is in one of the `wanted` states."""
    with suppress(TimeoutError):
        async with (
            asyncio.timeout(min(JOIN_WAIT_SECONDS, node_session.remaining_seconds)),
            node_session.bus.subscribe("dcm.state") as states,
        ):
            async for event in states:
                if event.body["state"] in wanted:
                    return
