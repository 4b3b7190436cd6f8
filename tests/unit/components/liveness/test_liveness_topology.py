"""Networks, observer rings and the relay tree, which all nodes must compute identically."""

import pytest
from covey.components.liveness.dissemination import FAN_OUT, relay_children
from covey.components.liveness.topology import networks_of, observers, subjects


def test_a_prefix_that_all_members_share_is_a_network_and_the_rest_form_default() -> None:
    lab = {n: (f"127.1.0.{n}/16", f"127.2.0.{n}/16") for n in (1, 2, 3)}
    assert networks_of([1, 2], lab) == {
        "127.1.0.0/16": {1: "127.1.0.1", 2: "127.1.0.2"},
        "127.2.0.0/16": {1: "127.2.0.1", 2: "127.2.0.2"},
    }
    racks = {1: ("10.1.0.1/24", "10.8.0.1/24"), 2: ("10.1.0.2/24",), 3: ("10.2.0.3/24",)}
    assert networks_of([1, 2, 3], racks) == {"default": {1: "10.1.0.1", 2: "10.1.0.2", 3: "10.2.0.3"}}
    assert networks_of([1, 2, 9], lab)["127.1.0.0/16"] == {1: "127.1.0.1", 2: "127.1.0.2"}, "9 is not defined here yet"
    assert networks_of([1, 2], {}) == {"": {1: "", 2: ""}}
    assert networks_of([9], lab) == {}


@pytest.mark.parametrize("n", [1, 2, 11])
def test_up_to_eleven_nodes_form_a_full_mesh(n: int) -> None:
    nodes = tuple(range(1, n + 1))
    assert all(set(others) == set(nodes) - {node} for node, others in observers(nodes).items())


@pytest.mark.parametrize("n", [12, 200, 2000])
def test_in_a_large_cluster_each_node_has_about_ten_observers_and_subjects(n: int) -> None:
    nodes = tuple(range(1, n + 1))
    observers_of, subjects_of = observers(nodes), subjects(nodes)
    assert all(5 <= len(others) <= 10 and node not in others for node, others in observers_of.items())
    assert all(len(others) <= 10 for others in subjects_of.values())
    assert {(a, b) for b, others in observers_of.items() for a in others} == {
        (a, b) for a, others in subjects_of.items() for b in others
    }
    assert sum(map(len, observers_of.values())) >= 9.5 * n or n == 12
    assert observers(nodes)[7] == observers(tuple(range(1, n + 1)))[7]


def test_a_departure_changes_the_observers_of_at_most_ten_nodes() -> None:
    nodes = tuple(range(1, 501))
    before, after = observers(nodes), observers(nodes[:-1])
    assert sum(before[node] != after[node] for node in nodes[:-1]) <= 10


@pytest.mark.parametrize(("n", "levels"), [(2, 1), (129, 1), (130, 2), (16_513, 2), (16_514, 3)])
def test_the_relay_tree_reaches_every_member_once(n: int, levels: int) -> None:
    numbers, level, depth = list(range(1, n + 1)), [5 if n > 5 else 1], 0
    leader, reached = level[0], set(level)
    while level := [child for number in level for child in relay_children(numbers, leader, number)]:
        assert reached.isdisjoint(level)
        reached |= set(level)
        depth += 1
    assert reached == set(numbers) and depth == levels
    assert len(relay_children(numbers, leader, leader)) <= FAN_OUT
    assert relay_children(numbers, leader, n + 7) == ()
