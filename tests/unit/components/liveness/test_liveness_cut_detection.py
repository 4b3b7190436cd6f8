"""Cut detection, by example and against an exhaustive search."""

import itertools
from collections.abc import Mapping, Set
from random import Random

from covey.components.liveness.cut_detection import Observers, detect_cut
from covey.components.liveness.topology import dispute_threshold, observers, removal_threshold

Reporters = Mapping[tuple[int, str], Set[int]]


def mesh(*nodes: int, networks: tuple[str, ...] = ("",)) -> Observers:
    return {network: observers(nodes) for network in networks}


def on_networks(reporters: Mapping[int, Set[int]], *networks: str) -> dict[tuple[int, str], Set[int]]:
    return {(number, network): reporting for number, reporting in reporters.items() for network in networks or ("",)}


def test_no_alerts_remove_no_node() -> None:
    assert detect_cut(mesh(1, 2, 3), {}, 1) == set()


def test_one_of_three_is_removed_only_if_both_others_suspect_it() -> None:
    assert detect_cut(mesh(1, 2, 3), on_networks({3: {1}}), 1) == set()
    assert detect_cut(mesh(1, 2, 3), on_networks({3: {1, 2}}), 1) == {3}


def test_in_a_cluster_of_two_the_leaders_suspicion_is_enough() -> None:
    assert detect_cut(mesh(1, 2), on_networks({2: {1}}), 1) == {2}


def test_the_leader_is_never_removed() -> None:
    assert detect_cut(mesh(1, 2, 3), on_networks({1: {2, 3}}), 1) == set()
    assert detect_cut(mesh(1, 2), on_networks({1: {2}}), 1) == set()


def test_two_of_three_are_removed_on_the_alert_of_the_survivor() -> None:
    assert detect_cut(mesh(1, 2, 3), on_networks({2: {1}, 3: {1}}), 1) == {2, 3}


def test_nine_of_ten_observers_are_enough_and_eight_are_not() -> None:
    ten = mesh(*range(1, 12))
    assert detect_cut(ten, on_networks({11: set(range(1, 10))}), 1) == {11}
    assert detect_cut(ten, on_networks({11: set(range(1, 9))}), 1) == set()
    assert [(removal_threshold(k), dispute_threshold(k)) for k in (1, 2, 4, 9, 10)] == [
        (1, 1),
        (2, 1),
        (4, 1),
        (9, 3),
        (9, 4),
    ]


def test_nodes_that_missed_the_roll_call_are_removed_unless_a_confident_observer_disagrees() -> None:
    eleven, dead = mesh(*range(1, 12)), set(range(3, 12))
    reporters = on_networks({number: {1, 2} for number in dead})
    assert detect_cut(eleven, reporters, 1, {2}) == set()
    assert detect_cut(eleven, reporters, 1, {2}, dead) == dead
    assert detect_cut(eleven, on_networks({3: {1}}), 1, set(), {3}) == set(), "the others are sure, and object"


def test_two_nodes_that_only_suspect_each_other_both_stay() -> None:
    assert detect_cut(mesh(1, 2, 3), on_networks({2: {3}, 3: {2}}), 1) == set()


def test_a_node_that_suspects_all_and_is_suspected_by_all_is_removed_alone() -> None:
    reporters = on_networks({2: {1, 3, 4, 5}, 3: {2}, 4: {2}, 5: {2}})
    assert detect_cut(mesh(1, 2, 3, 4, 5), reporters, 1) == {2}


def test_one_node_that_suspects_all_others_removes_none() -> None:
    assert detect_cut(mesh(1, 2, 3, 4, 5), on_networks({1: {2}, 3: {2}, 4: {2}, 5: {2}}), 1) == set()


def test_a_minority_with_the_leader_removes_the_majority_it_cannot_reach() -> None:
    reporters = on_networks({3: {1, 2}, 4: {1, 2}, 5: {1, 2}, 1: {3, 4, 5}, 2: {3, 4, 5}})
    assert detect_cut(mesh(1, 2, 3, 4, 5), reporters, 1) == {3, 4, 5}


def test_a_node_is_removed_only_if_it_is_down_on_every_network() -> None:
    both = mesh(1, 2, 3, networks=("east", "west"))
    assert detect_cut(both, on_networks({3: {1, 2}}, "east"), 1) == set()
    assert detect_cut(both, on_networks({3: {1, 2}}, "east", "west"), 1) == {3}


def test_unsure_observers_abstain_if_enough_others_vote() -> None:
    ten = mesh(*range(1, 12))
    reporters = on_networks({11: {1, 2, 3, 4, 5}})
    assert detect_cut(ten, reporters, 1, unsure={6, 7, 8, 9, 10}) == {11}
    assert detect_cut(ten, reporters, 1, unsure={3, 4, 5, 6, 7, 8, 9, 10}) == set()


def is_supported(topology: Observers, reporters: Reporters, cut: set[int]) -> bool:
    for number in cut:
        staying = set(topology[""][number]) - cut
        if not staying or len(reporters.get((number, ""), set()) & staying) < removal_threshold(len(staying)):
            return False
    return True


def test_the_cut_is_always_supported_and_almost_always_the_largest() -> None:
    smaller = 0
    for seed in range(400):
        random = Random(seed)
        members = set(range(1, random.randint(2, 6) + 1))
        topology, density = mesh(*sorted(members)), random.choice([0.2, 0.5, 0.9])
        reporters = on_networks({n: {m for m in members - {n} if random.random() < density} for n in sorted(members)})
        detected = detect_cut(topology, reporters, 1)
        assert 1 not in detected and is_supported(topology, reporters, detected)
        others = sorted(members - {1})
        sets = [set(s) for size in range(len(others), 0, -1) for s in itertools.combinations(others, size)]
        largest = next((s for s in sets if is_supported(topology, reporters, s)), set())
        smaller += len(detected) < len(largest)
    assert smaller <= 8, "the greedy search may miss the largest set, but only rarely"


def test_any_number_of_simultaneous_crashes_is_detected_exactly() -> None:
    for seed in range(200):
        random = Random(seed)
        members = list(range(1, random.randint(2, 30) + 1))
        topology = mesh(*members)
        max_dead = len(members) - 1 if len(members) <= 11 else len(members) // 3
        dead = set(random.sample(members[1:], random.randint(1, max_dead)))
        reporters = {n: set(topology[""][n]) - dead for n in dead}
        for n in dead:  # The crashed nodes' last alerts are still on record.
            for m in random.sample(members, random.randint(0, 2)):
                reporters.setdefault(m, set()).add(n)
        assert detect_cut(topology, on_networks(reporters), 1) == dead
