"""Reads the status and the latency histograms of one broker, or of all that respond."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from ...errors import BadArguments, CoveyError
from ..core.node_names import node_number
from ..core.session import Session

if TYPE_CHECKING:
    from ...bus.server.latencies import Side

Histograms = Mapping[str, Any]
"""One broker's response to `bus.latencies`."""

TIMEOUT_SHARE = 0.3
"""The part of a command's remaining time that it waits for one of several brokers."""


class Measurement(NamedTuple):
    """A broker's histograms, and what they gained in the last `seconds`."""

    total: Histograms
    recent: Histograms
    seconds: float


class Brokers:
    """Calls brokers at the same time. One that fails is left out from then on, with a warning, unless all fail."""

    def __init__(self, session: Session, numbers: list[int]) -> None:
        self._session = session
        self._numbers = numbers
        self._responded_at: dict[int, float] = {}

    @classmethod
    async def select(cls, session: Session, node: str | None) -> Brokers:
        """Select the local node (None), a node by number or name, or `all` members that are not offline."""
        if node is not None and node != "all":
            return cls(session, [await node_number(session, node)])
        members = await session.call("dcm", "node_ls") if node and session.bus.node.number else []
        numbers = [int(member["number"]) for member in members if member["state"] != "offline"]
        return cls(session, numbers or [session.bus.node.number])

    async def statuses(self) -> dict[int, Any]:
        """Return `bus.status` by node."""
        return await self._gather(lambda number: self._call(number, "status"))

    async def histograms(self, side: Side) -> dict[int, Histograms]:
        """Return the histograms by node."""

        async def fetch(number: int) -> Any:
            if side != "both":
                try:
                    return await self._call(number, "latencies", side=side)
                except BadArguments:
                    self._warn(f"node {number} runs an older release, so its calls to and from other nodes count twice")
            return await self._call(number, "latencies")

        return await self._gather(fetch)

    async def measure(self, side: Side, seconds: float) -> dict[int, Measurement]:
        """Read the histograms twice, at least `seconds` apart, and return the results by node."""
        import asyncio

        before, began_at = await self.histograms(side), dict(self._responded_at)
        await asyncio.sleep(seconds)
        return {
            node: Measurement(
                after, subtract_histograms(after, before[node]), self._responded_at[node] - began_at[node]
            )
            for node, after in (await self.histograms(side)).items()
        }

    async def _call(self, number: int, method: str, **arguments: Any) -> Any:
        timeout = self._session.remaining_seconds * (TIMEOUT_SHARE if len(self._numbers) > 1 else 1.0)
        node = None if number == self._session.bus.node.number else number
        return await self._session.call_with_timeout("bus", method, timeout, node=node, **arguments)

    async def _gather(self, fetch: Callable[[int], Awaitable[Any]]) -> dict[int, Any]:
        import asyncio

        results: dict[int, Any] = {}
        errors: list[CoveyError] = []

        async def store(number: int) -> None:
            try:
                results[number] = await fetch(number)
                self._responded_at[number] = time.monotonic()
            except CoveyError as error:
                errors.append(error)
                self._warn(f"node {number} is left out: {error.message}")

        await asyncio.gather(*map(store, self._numbers))
        if not results:
            raise errors[0]
        self._numbers = sorted(results)
        return dict(sorted(results.items()))

    def _warn(self, text: str) -> None:
        if text not in self._session.warnings:
            self._session.warnings.append(text)


def subtract_histograms(after: Histograms, before: Histograms) -> Histograms:
    """Return what a broker has counted between two readings. If it has restarted, that is all of `after`."""
    gained = {}
    for topic in after.keys() | before.keys():
        new, old = (_counts(histograms.get(topic)) for histograms in (after, before))
        if not old <= new:
            return after
        new -= old
        errors, unanswered = new.pop("errors", 0), new.pop("unanswered", 0)
        gained[topic] = {"errors": errors, "unanswered": unanswered, "steps": list(new.items())}
    return gained


def _counts(histogram: Mapping[str, Any] | None) -> Counter[int | str]:
    if histogram is None:
        return Counter()
    return Counter({**dict(histogram["steps"]), "errors": histogram["errors"], "unanswered": histogram["unanswered"]})
