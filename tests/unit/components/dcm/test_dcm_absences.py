"""A node counts as down only with evidence, and the status never waits for that evidence."""

import asyncio
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from covey.components.client.trusted_clock import TrustedClock
from covey.components.dcm.status import absences
from covey.components.dcm.status.absences import AbsenceMonitor, assess_absence
from covey.components.interfaces.health import ClusterStatus, NodeStatus
from covey.components.liveness.departures import Departure
from covey.errors import NoQuorum, Unreachable
from support.status import cluster_status, node_status

WITHOUT_N2 = msgspec.convert(cluster_status([node_status(1), node_status(2, "offline")]), ClusterStatus)


@pytest.mark.parametrize(
    ("kind", "age", "is_expected", "state"),
    [
        (None, 0, False, "down"),
        (None, 0, True, None),
        ("offline", 1e6, False, "offline"),
        ("moved", 1e6, False, "offline"),
        ("stopped", 299, False, "offline"),
        ("stopped", 301, False, "down"),
        ("stopped", -1e6, False, "down"),
    ],
)
def test_an_absent_node_is_down_unless_it_has_a_reason(kind: Any, age: float, is_expected: bool, state: Any) -> None:
    departure = Departure(kind, "", "", 0.0) if kind else None
    node = msgspec.convert(node_status(2, "offline"), NodeStatus)
    assert assess_absence(node, departure, is_expected, age).state == state


class Observer:
    """Node 1, to which node 2 reports `phase`, or is unreachable. The registry has no departures."""

    def __init__(self) -> None:
        self.bus = self
        self.clock = TrustedClock(self)
        self.boot_id = "boot-1"
        self.replica = SimpleNamespace(nodes=SimpleNamespace(nodes={node.number: node for node in WITHOUT_N2.nodes}))
        self.phase = ""
        self.may_respond = asyncio.Event()
        self.may_respond.set()
        self.was_asked = asyncio.Event()
        self.asked: list[int] = []
        self.status = WITHOUT_N2
        self.monitor = AbsenceMonitor(self, self.read_status, self.renew_departure)

    async def renew_departure(self, number: int, wait: float) -> None:
        return None

    async def read_status(self) -> ClusterStatus:
        return self.status

    async def call(self, service: str, verb: str, **arguments: Any) -> Any:
        self.was_asked.set()
        self.asked.append(arguments["node"])
        await self.may_respond.wait()
        if not self.phase:
            raise Unreachable("no route")
        if verb == "health":
            return {"number": 2, "name": "n2", "here": {}, "state": self.phase, "operator": True}
        return node_status(2, "offline", phase=self.phase)

    def see_views(self, *views: set[int]) -> None:
        for view in views:
            members = [SimpleNamespace(number=number, boot_id=f"boot-{number}") for number in view]
            self.monitor.note_view(SimpleNamespace(members=members, quorate=True))

    def is_marked(self) -> bool:
        return self.monitor.mark_down(WITHOUT_N2).nodes[1].health == "down"


@pytest.fixture
async def observer(monkeypatch: pytest.MonkeyPatch) -> Observer:
    async def read_departures(bus: Any) -> dict[int, Any]:
        return {}

    monkeypatch.setattr(absences, "read_departures", read_departures)
    return Observer()


@pytest.mark.parametrize(
    ("phase", "state"), [("", "down"), ("failed", "down"), ("checking", None), ("offline", "offline")]
)
async def test_a_former_member_is_asked_before_it_is_marked(observer: Observer, phase: str, state: str | None) -> None:
    observer.phase = phase
    observer.see_views({1, 2}, {1})
    assert not observer.is_marked()
    assert [node.state for node in await observer.monitor.assess(WITHOUT_N2)] == ["online", state]
    assert observer.is_marked() == (state == "down")


async def test_a_node_that_has_yet_to_join_is_not_marked(observer: Observer) -> None:
    observer.see_views({1})
    assert (await observer.monitor.assess(WITHOUT_N2))[1].state is None
    assert not observer.is_marked()


async def test_a_node_is_not_marked_if_the_departures_cannot_be_read(
    observer: Observer, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def read_departures(bus: Any) -> None:
        raise NoQuorum("no primary")

    monkeypatch.setattr(absences, "read_departures", read_departures)
    observer.see_views({1, 2}, {1})
    with pytest.raises(NoQuorum):
        await observer.monitor.assess(WITHOUT_N2)
    assert not observer.is_marked()


async def test_a_late_result_does_not_apply_to_the_next_absence(observer: Observer) -> None:
    observer.see_views({1, 2}, {1})
    observer.may_respond.clear()
    assessing = asyncio.create_task(observer.monitor.assess(WITHOUT_N2))
    await observer.was_asked.wait()
    observer.see_views({1, 2}, {1})
    observer.may_respond.set()
    assert (await assessing)[1].state == "down"
    assert not observer.is_marked()


async def test_further_views_cause_no_requests_to_a_failed_node_or_to_new_ones(observer: Observer) -> None:
    nodes = [node_status(1), node_status(2, "offline"), node_status(3, "offline")]
    nodes = [node | {"definition_id": f"d{node['number']}"} for node in nodes]
    observer.status = msgspec.convert(cluster_status(nodes), ClusterStatus)
    observer.replica.nodes.nodes = {node.number: node for node in observer.status.nodes}
    observer.see_views({1, 2})
    for _ in range(3):
        observer.see_views({1})
        await observer.monitor._refresh()
    assert observer.asked == [2]
    assert [node.health == "down" for node in observer.monitor.mark_down(observer.status).nodes] == [False, True, False]


async def test_results_end_with_this_nodes_boot(observer: Observer) -> None:
    observer.see_views({1, 2}, {1})
    await observer.monitor.assess(WITHOUT_N2)
    assert observer.is_marked()
    observer.boot_id = "next"
    assert not observer.is_marked()
