"""Samples a running node for `covey top`."""

from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from covey.cli.bus.links import fetch_named_loads
from covey.cli.core.output import fields_of, print_note, timestamp
from covey.cli.core.session import Session
from covey.cli.tap.latency import find_long_polls, latency_rows
from covey.cli.tap.sources.brokers import Histograms, subtract_histograms
from covey.components.client.routine_calls import polling
from covey.errors import CoveyError, Denied

from .failover import sample_failover
from .queues import sample_queues

if TYPE_CHECKING:
    from covey.bus.server.interface import LatencyHistogram

REQUEST_TIMEOUT_SECONDS = 5.0
"""The timeout of each request, unless --timeout is given."""

NODE_FIELDS = ("number", "name", "state", "health", "other_cluster")

Sample = dict[str, Any]
"""One sample, in the format of `top` in `core/schemas.yaml`. One for tables may also have `queues`, `routine` and
`denied`."""

SampleSource = Callable[[], Awaitable[Sample | None]]
"""Returns the next sample, or None at the end."""


class Reading(NamedTuple):
    """A resource as one sample saw it."""

    cls: str
    key: dict[str, Any]
    attributes: dict[str, Any]


class LiveSampler:
    """Takes successive samples of a node."""

    def __init__(self, session: Session, *, hides_routine: bool, long_polls: bool, samples_queues: bool) -> None:
        self._samples_queues = samples_queues
        self._hides_routine = hides_routine
        self._long_polls = long_polls
        self._session = session
        self._timeout = session.settings.timeout_or(REQUEST_TIMEOUT_SECONDS)
        self._histograms: Histograms = {}
        self._readings: dict[str, Reading] = {}
        self._sampled_at = 0.0
        self._denial = ""  # Why the resources are not shown.

    async def sample(self) -> Sample:
        """Take a sample; raises CoveyError if the node is unreachable."""
        with polling(self._session.bus):
            return await self._take_sample()

    async def _take_sample(self) -> Sample:
        import asyncio

        now = asyncio.get_running_loop().time()
        status = await self._session.dcm(timeout=self._timeout).cluster_status()
        histograms = await self._session.broker(timeout=self._timeout).latencies()
        nodes = map(fields_of, status.nodes)
        cluster = self._session.bus.node.cluster_name
        sample: Sample = {
            "at": timestamp(),
            "cluster": cluster or None,
            "state": status.node_state,
            "registry": status.registry.phase,
            "nodes": [{name: node[name] for name in NODE_FIELDS if name in node} for node in nodes],
            "services": request_rates(histograms, self._histograms, now - self._sampled_at) if self._sampled_at else [],
            "failover": await sample_failover(self._session, self._timeout, has_quorum=status.quorate),
            "resources": await self._resources(),
            "link_loads": await fetch_named_loads(self._session, None, status.node_names()),
        }
        if self._samples_queues:
            sample["queues"] = await sample_queues(self._session, self._timeout, has_quorum=status.quorate)
            sample["denied"] = self._denial
        if self._hides_routine:
            gained = subtract_histograms(histograms, self._histograms)
            routine = {topic for topic in gained if self._is_hidden(topic, gained[topic])}
            sample["routine"] = [row for row in sample["services"] if row["topic"] in routine]
            sample["services"] = [row for row in sample["services"] if row["topic"] not in routine]
        elif not self._long_polls:  # Unlike on a terminal, those that have failed are left out too.
            hidden = find_long_polls([histograms])
            sample["services"] = [row for row in sample["services"] if row["topic"] not in hidden]
        self._histograms, self._sampled_at = histograms, now
        return sample

    def _is_hidden(self, topic: str, gained: LatencyHistogram) -> bool:
        """Whether all new calls of a method were routine and have succeeded."""
        if gained.errors or gained.unanswered:
            return False
        if gained.is_long_poll(topic):
            return not self._long_polls
        return (gained.routine or 0) >= sum(count for _, count in gained.steps)

    async def _resources(self) -> list[dict[str, Any]]:
        """Return this node's resources, changed ones first."""
        number, resources = self._session.bus.node.number, self._session.resources(timeout=self._timeout)
        rows: dict[str, Reading] = {}
        try:
            for summary in (await resources.classes()).items:
                if number in summary.nodes and not summary.scope:  # Listing `Finding` would run `doctor`.
                    listing = await resources.ls(cls=summary.cls, of_node=number)
                    rows |= {row.id: Reading(row.cls, row.key, row.attributes) for row in listing.items}
            self._denial = ""
        except Denied as error:
            if not (self._denial or self._samples_queues):  # A table has the note itself.
                print_note(f"resources are not shown: {error}")
            self._denial = f"resources are not shown: {error.message}"
        except CoveyError:
            pass  # An offline node has no resources to show.
        before, self._readings = self._readings, rows
        return mark_changes(rows, before)


def request_rates(histograms: Histograms, before: Histograms, seconds: float) -> list[dict[str, Any]]:
    """Return request rates and latencies between two histogram snapshots taken `seconds` apart."""
    names = ("p50_ms", "p99_ms", "errors", "unanswered")
    return [
        {"topic": row["topic"], "rate": round(row["count"] / seconds, 1), **{name: row[name] for name in names}}
        for row in latency_rows([subtract_histograms(histograms, before)])
    ]


def mark_changes(readings: Mapping[str, Reading], before: Mapping[str, Reading]) -> list[dict[str, Any]]:
    """Mark the attributes that differ from `before`, and sort changed resources first. Both are by resource id."""
    marked: list[dict[str, Any]] = [
        {
            "class": reading.cls,
            "key": reading.key,
            "attributes": reading.attributes,
            "changed": _changed(before.get(id, reading).attributes, reading.attributes),
        }
        for id, reading in readings.items()
    ]
    return sorted(marked, key=lambda row: (not row["changed"], row["class"]))


def _changed(before: Mapping[str, Any], now: Mapping[str, Any]) -> list[str]:
    return [name for name, value in now.items() if before.get(name) != value]
