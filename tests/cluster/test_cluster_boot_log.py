"""The boot log of a real boot holds every boot step, in dependency order."""

from itertools import pairwise
from typing import Any

import pytest
from covey.testing import Cluster

pytestmark = pytest.mark.cluster

ORDER = (  # the boot steps are only partially ordered
    "0 < 1 < 2 < 3 < 4; 1 < 5 < 6 < 7; 7 < 8 < 10 < 11; 7 < 9 < 12 < 13 < 14; 11 < 13; 14 < 15 < 16 < 18; "
    "17 < 18 < 19 < 20 < 21 < 22 < 23 < 24"
)
SERVER_STEPS = {1, 5, 15, 16}
"""Steps that are the registry server's; a client logs when it learned of them."""

COMPONENTS = {
    **dict.fromkeys((1, 2, 3, 4, 6, 7), "dcm"),
    **dict.fromkeys((5, 15, 16), "registry"),
    **dict.fromkeys((8, 10, 11), "liveness"),
    **dict.fromkeys((9, 12, 13, 14), "groups"),
    **dict.fromkeys((17, 18, 19, 20, 21), "resources"),
}


def ordered_pairs() -> set[tuple[int, int]]:
    """Return all pairs (earlier, later) that follow from the table."""
    pairs = {(int(a), int(b)) for chain in ORDER.split(";") for a, b in pairwise(chain.replace(" ", "").split("<"))}
    while more := {(a, d) for a, b in pairs for c, d in pairs if b == c} - pairs:
        pairs |= more
    return pairs


@pytest.mark.parametrize("number", [1, 2, 3])
def test_a_real_boot_records_every_step_in_order(shared: Cluster, number: int) -> None:
    log: list[dict[str, Any]] = shared[number].covey("-o", "json", "node", "boot-log").data
    assert {record["step"] for record in log} == set(range(25))
    assert {record["how"] for record in log} <= {"done", "remote", "waiting"}
    first: dict[int, float] = {}
    for record in log:
        if record["how"] in ("done", "remote"):
            first[record["step"]] = min(record["ms"], first.get(record["step"], record["ms"]))
            assert record["component"] == COMPONENTS.get(record["step"], record["component"]), record
    assert set(first) == set(range(25)), "steps that were never done"
    remote = {record["step"] for record in log if record["how"] == "remote"}
    assert remote == (set() if number == 1 else SERVER_STEPS)
    wrong = [(a, b, first[a], first[b]) for a, b in sorted(ordered_pairs()) if first[a] > first[b]]
    assert not wrong, "(earlier, later, ms, ms) in the wrong order"
    assert [record["ms"] for record in log] == sorted(record["ms"] for record in log)


def test_another_nodes_boot_log_can_be_read(shared: Cluster) -> None:
    own = shared[3].covey("-o", "json", "node", "boot-log").data
    assert shared[1].covey("-o", "json", "node", "boot-log", "n3").data == own
    assert len(shared[1].covey("node", "boot-log", "3").out.splitlines()) > 25
