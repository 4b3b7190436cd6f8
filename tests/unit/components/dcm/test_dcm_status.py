"""The cluster status, composed from the reports of the components."""

from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
from covey.components.dcm.definitions import ClusterDefinition, NodeDefinition, NodeTable, Replica, ServerList
from covey.components.dcm.node.lifecycle_events import State
from covey.components.dcm.status.rows import cluster_status, node_list
from covey.components.interfaces.health import ClusterStatus, NodeStatus
from covey.components.interfaces.liveness import CurrentView, ViewMember
from covey.components.interfaces.registry import RegistrySummary
from covey.components.policy.registry_health import failures_tolerated_now
from support.status import registry_summary, server_status

NODES = {n: NodeDefinition(n, f"n{n}", f"machine-{n}", f"{n:032}", (f"127.1.0.{n}/16",), 7400) for n in (1, 2, 3)}
REPLICA = Replica(ClusterDefinition("lab", "c" * 32), NODES[2], ServerList((1,), 1), NodeTable(NODES))


def view(*members: tuple[int, str, str]) -> CurrentView:
    return CurrentView(
        [3, 7], [ViewMember(number, boot, state, f"n{number}") for number, boot, state in members], "", None
    )


def states(rows: list[NodeStatus]) -> list[tuple[str, str | None]]:
    return [(node.state, node.boot_id) for node in rows]


def status_with(**registry: Any) -> ClusterStatus:
    liveness = Mock(quorate=True, view=view((1, "a", "online"), (2, "b", "online")))
    summary = msgspec.convert(registry_summary(**registry), RegistrySummary)
    return cluster_status(REPLICA, liveness, summary, "online", "", "b")


def test_a_members_state_comes_from_the_view() -> None:
    seen = view((1, "a", "online"), (2, "b", "online"))
    assert states(node_list(REPLICA, seen, "online", "b")) == [("online", "a"), ("online", "b"), ("offline", None)]


@pytest.mark.parametrize(
    ("state", "shown"),
    [
        ("checking", "pending online"),
        ("starting", "pending online"),
        ("leaving", "pending offline"),
        ("failed", "offline"),
        ("offline", "offline"),
    ],
)
def test_a_node_outside_the_view_shows_its_own_lifecycle_state(state: State, shown: str) -> None:
    rows = node_list(REPLICA, view((1, "a", "online")), state, "b")
    assert rows[1].state == shown


def test_an_older_boot_of_this_node_in_the_view_is_ignored() -> None:
    assert states(node_list(REPLICA, view((2, "old", "online")), "starting", "b"))[1] == ("pending online", "b")


def test_the_view_decides_between_pending_and_online() -> None:
    assert states(node_list(REPLICA, view((2, "b", "pending online")), "online", "b"))[1] == ("pending online", "b")


def test_an_undefined_node_sees_nothing() -> None:
    status = cluster_status(None, None, None, "undefined", "", "")
    assert (status.nodes, status.quorate, status.registry.phase) == ([], False, "offline")
    assert msgspec.to_builtins(status.view) == {"id": None, "members": []}


def test_the_status_combines_the_view_and_the_registry() -> None:
    status = msgspec.to_builtins(status_with(closed_because=None, tolerates=0))
    assert (status["name"], status["quorate"]) == ("lab", True)
    assert status["view"] == {"id": [3, 7], "members": [1, 2]}
    assert status["registry"] == registry_summary(closed_because=None, tolerates=0)
    assert not any("health" in node for node in status["nodes"])


def test_a_registry_that_does_not_answer_is_offline() -> None:
    registry = cluster_status(REPLICA, None, None, "online", "", "b").registry
    assert msgspec.to_builtins(registry.servers) == [server_status(1, "offline", name="n1")]
    assert (registry.writable, registry.primary, registry.incarnation, registry.revision) == (False, None, None, None)


def test_quorum_is_lost_as_soon_as_the_registry_has_no_primary() -> None:
    quorate = {phase: status_with(phase=phase).quorate for phase in ("offline", "stale", "reads", "writes")}
    assert quorate == {"offline": False, "stale": False, "reads": True, "writes": True}


def test_without_quorum_other_nodes_are_unknown_and_keep_their_last_state() -> None:
    shown = [(node.state, node.health) for node in status_with(phase="stale").nodes]
    assert shown == [("online", "unknown"), ("online", msgspec.UNSET), ("offline", "unknown")]


def test_only_failed_voters_reduce_the_fault_tolerance() -> None:
    def tolerated(*others: dict[str, Any]) -> int | None:
        servers = [server_status(number) | fields for number, fields in enumerate(({}, *others), 1)]
        return failures_tolerated_now(status_with(servers=servers, tolerates=1).registry)

    assert tolerated({}, {}, {"state": "offline", "voter": False}) == 1
    for failure in ({"state": "offline"}, {"state": "damaged"}, {"disk_full": "no space left"}):
        assert tolerated({}, failure) == tolerated(failure, failure) == 0
