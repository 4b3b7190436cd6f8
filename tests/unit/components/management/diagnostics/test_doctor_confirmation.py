"""`covey doctor` reports a failure to respond only if it repeats, and an error only if nothing contradicts it."""

from typing import Any

import msgspec
import pytest
from covey.components.dcm.membership.preflight import check_probes
from covey.components.interfaces.health import ClusterStatus, Health, NodeReport, ProbeResult
from covey.components.management.diagnostics.doctor.checks import Survey, run_doctor
from covey.components.management.diagnostics.doctor.confirmation import confirm_failures
from covey.components.management.diagnostics.doctor.probes import find_linked_nodes
from covey.errors import Timeout
from support.status import cluster_status, node_status


def health(number: int, failed: int = 0, linked: tuple[int, ...] = ()) -> Health:
    """Return the report of a node whose probe of the node `failed` timed out."""
    others = [other for other in (1, 2, 3) if other != number]
    probes = tuple(ProbeResult(other, f"10.0.0.{other}:7400", "timeout" if other == failed else "") for other in others)
    return Health(number, f"n{number}", NodeReport("1.0", 2, 0, probes), "online", free=2**40, linked=linked)


async def diagnose(first: list[Health], later: list[Health], state_of_n3: str = "online") -> list[tuple[str, str]]:
    """Return the findings of node 1. Each of the `later` reports must be requested; other requests time out."""
    nodes = [node_status(1), node_status(2), node_status(3, state_of_n3)]
    status = msgspec.convert(cluster_status(nodes), ClusterStatus)

    async def query(number: int) -> Health | None:
        assert state_of_n3 == "online", "a node that is down must not delay the result"
        return later.pop(0) if later and later[0].number == number else None

    silent = dict.fromkeys({1, 2, 3} - {each.number for each in first}, "timeout")
    survey = await confirm_failures(Survey(1, {1: "n1", 2: "n2", 3: "n3"}, tuple(first), silent, status), query)
    assert not later
    return [(finding.code.removeprefix("doctor."), finding.severity) for finding in run_doctor(survey)]


@pytest.mark.parametrize(
    ("later", "expected"),
    [
        pytest.param([health(2)], [], id="succeeds"),
        pytest.param([health(2, failed=1)], [], id="another-fails"),
        pytest.param([], [], id="no-result"),
        pytest.param([health(2, failed=3, linked=(3,))], [("unreachable", "warning")], id="link-works"),
        pytest.param([health(2, failed=3)], [("unreachable", "error")], id="fails-again"),
    ],
)
async def test_a_failed_probe_is_repeated(later: list[Health], expected: list[tuple[str, str]]) -> None:
    assert await diagnose([health(1), health(2, failed=3), health(3)], list(later)) == expected


async def test_a_node_that_sent_its_report_is_not_unreachable_for_the_receiver() -> None:
    found = await diagnose([health(1, failed=3), health(2), health(3)], [health(1, failed=3)])
    assert found == [("unreachable", "warning")]


async def test_a_silent_node_is_asked_again_while_it_is_in_the_view() -> None:
    first = [health(1, failed=3), health(2)]
    assert await diagnose(first, [health(3, failed=2), health(1), health(3)]) == []
    assert await diagnose(first, []) == await diagnose(first, [], "offline") == [("silent", "error")]


async def test_only_nodes_that_failed_every_probe_are_tried_over_their_links() -> None:
    class Bus:
        async def call(self, service: str, method: str, node: int, timeout: float) -> dict[str, Any]:
            if node == 4:
                raise Timeout("no response")
            return {}

    bus: Any = Bus()
    probes = (ProbeResult(2, "a:1"), *(ProbeResult(node, f"b:{node}", "timeout") for node in (2, 3, 4)))
    assert await find_linked_nodes(bus, NodeReport(probes=probes)) == (3,)


def test_a_timeout_beside_a_working_link_has_no_known_cause() -> None:
    (finding,) = check_probes(2, "n2", health(2, failed=3).report.probes, str, linked=(3,))
    assert finding.hint.startswith("the cause is unknown")
