"""Reads the status and the latency histograms of one broker, or of all that respond."""

import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from covey.bus.text.node_names import NodeFormatter
from covey.cli.core.session import Session
from covey.components.operations.node_numbers import node_number
from covey.errors import CoveyError

if TYPE_CHECKING:
    from covey.bus.server.interface import BrokerMethods, BrokerStatus, LatencyHistogram, Side, SubscriptionList


type Histograms = Mapping[str, LatencyHistogram]
"""One broker's response to `bus.latencies`."""

TIMEOUT_SHARE = 0.3
"""The part of a command's remaining time that it waits for one of several brokers."""

NAMES_TIMEOUT_SECONDS = 2.0
"""How long the local broker may take to list the nodes' names."""


async def fetch_names(session: Session) -> dict[int, str]:
    """Return the nodes' names by number. They come from the local broker, which responds even if the DCM hangs."""
    own = session.bus.node
    names = {own.number: own.name}
    with suppress(CoveyError):  # Without names, nodes are shown by number.
        names |= await session.broker(timeout=NAMES_TIMEOUT_SECONDS).tap_names()
    return names


class Measurement(NamedTuple):
    """A broker's histograms, and what they gained in the last `seconds`."""

    total: Histograms
    recent: Histograms
    seconds: float


class Brokers:
    """Calls brokers at the same time. One that fails is left out from then on, with a warning, unless all fail."""

    def __init__(self, session: Session, names: Mapping[int, str], offline: Sequence[str] = ()) -> None:
        """`names` has an entry for each node to call. A name may be empty. The `offline` ones were wanted too."""
        self._offline = offline
        self._session = session
        self._numbers = list(names)
        self._node_names = NodeFormatter(names)
        self._responded_at: dict[int, float] = {}

    @classmethod
    async def select(cls, session: Session, node: str | None) -> Brokers:
        """Select the local node (None), a node by number or name, or `all` members that are not offline."""
        own = session.bus.node
        if node is not None and node != "all":
            number = await node_number(session, node)
            return cls(session, {number: (await fetch_names(session)).get(number, "")})
        members = await session.dcm().node_ls() if node and own.number else []
        names = {member.number: member.name for member in members if member.state != "offline"}
        offline = [member.name for member in members if names and member.number not in names]
        return cls(session, names or {own.number: own.name}, offline)

    def warn_of_offline_nodes(self) -> None:
        """Say which nodes were not asked. One that is merely cut off may still have programs."""
        if self._offline:
            self._session.warnings.append(
                f"these nodes are left out, since they are offline: {', '.join(self._offline)}"
            )

    async def statuses(self) -> dict[int, BrokerStatus]:
        """Return `bus.status` by node."""
        return await self._gather(lambda number: self._broker(number).status())

    async def subscriptions(self, topic: str) -> dict[int, SubscriptionList]:
        """Return `bus.subscriptions` by node."""
        return await self._gather(lambda number: self._broker(number).subscriptions(topic=topic))

    async def histograms(self, side: Side) -> dict[int, Histograms]:
        """Return the histograms by node."""
        return await self._gather(lambda number: self._broker(number).latencies(side=side))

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

    def _broker(self, number: int) -> BrokerMethods:
        timeout = self._session.remaining_seconds * (TIMEOUT_SHARE if len(self._numbers) > 1 else 1.0)
        node = None if number == self._session.bus.node.number else number
        return self._session.broker(node=node, timeout=timeout)

    async def _gather[T](self, fetch: Callable[[int], Awaitable[T]]) -> dict[int, T]:
        import asyncio

        results: dict[int, T] = {}
        errors: list[CoveyError] = []

        async def store(number: int) -> None:
            try:
                results[number] = await fetch(number)
                self._responded_at[number] = time.monotonic()
            except CoveyError as error:
                errors.append(error)
                self._session.warnings.append(f"node {self._node_names.node(number)} is left out: {error.message}")

        await asyncio.gather(*map(store, self._numbers))
        if not results:
            raise errors[0]
        self._numbers = sorted(results)
        return dict(sorted(results.items()))


def subtract_histograms(after: Histograms, before: Histograms) -> Histograms:
    """Return what a broker has counted between two readings."""
    from covey.bus.server.interface import LatencyHistogram

    gained = {}
    for topic in after:
        new, old = (_counts(histograms.get(topic)) for histograms in (after, before))
        if old <= new:  # Otherwise the broker has restarted or has forgotten the topic, and all of it is new.
            new -= old
        steps = [(step, count) for step, count in new.items() if isinstance(step, int)]
        gained[topic] = LatencyHistogram(
            errors=new["errors"],
            unanswered=new["unanswered"],
            steps=steps,
            routine=new["routine"],
            long_poll=after[topic].long_poll,
        )
    return gained


def _counts(histogram: LatencyHistogram | None) -> Counter[int | str]:
    counts: Counter[int | str] = Counter()
    if histogram is not None:
        counts.update(dict(histogram.steps), errors=histogram.errors, unanswered=histogram.unanswered)
        counts["routine"] = histogram.routine or 0
    return counts
