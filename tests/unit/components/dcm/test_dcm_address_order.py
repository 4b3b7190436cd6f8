"""The order in which a service's addresses are tried: a worked example, and properties of all lists."""

from collections import Counter
from itertools import pairwise

import pytest
from covey.components.dcm.network.address_order import Candidate, order_candidates
from hypothesis import given, settings
from hypothesis import strategies as st

CANDIDATES = st.lists(
    st.builds(
        Candidate,
        address=st.integers(1, 250).map(lambda n: f"10.0.0.{n}"),
        priority=st.sampled_from([None, None, 0, 1, 2, 3]),
        hops=st.integers(1, 4),
        local=st.booleans(),
    ),
    max_size=12,
    unique_by=lambda candidate: candidate.address,
)


def address_order(candidates: list[Candidate], node: int) -> list[str]:
    return [candidate.address for candidate in order_candidates(candidates, node)]


def test_the_documented_example_gives_the_documented_order() -> None:
    hops = {"1": 0, "3": 1, "7": 1, "9": 1, "12": 2, "2": 2}
    named = [Candidate(name, None, count, local=count == 0) for name, count in hops.items()]
    # These are not IP addresses, so they sort as text, and 12 comes before 2.
    assert address_order(named, 5) == ["1", "9", "3", "7", "2", "12"]


def test_ip_addresses_sort_numerically_with_ipv4_first() -> None:
    mixed = [Candidate(address) for address in ("fd00::2", "10.0.0.10", "10.0.0.9", "fd00::1")]
    assert address_order(mixed, 4) == ["10.0.0.9", "10.0.0.10", "fd00::1", "fd00::2"]


def test_a_priority_outranks_hops_and_the_local_node() -> None:
    candidates = [Candidate("10.0.0.1", None, 0, local=True), Candidate("10.0.0.2", 1, 5), Candidate("10.0.0.3", 2, 9)]
    assert address_order(candidates, 1) == ["10.0.0.3", "10.0.0.2", "10.0.0.1"]


def test_thirty_nodes_spread_over_three_servers() -> None:
    servers = [Candidate(f"10.0.0.{n}") for n in (1, 2, 3)]
    assert set(Counter(address_order(servers, node)[0] for node in range(101, 131)).values()) == {10}


@pytest.mark.slow
@settings(max_examples=100)
@given(CANDIDATES, st.integers(1, 20_000))
def test_each_enabled_address_appears_once_by_priority_then_distance(candidates: list[Candidate], node: int) -> None:
    ordered = order_candidates(candidates, node)
    assert Counter(ordered) == Counter(candidate for candidate in candidates if candidate.priority != 0), (
        "each once, 0 never"
    )
    ranks = [candidate.priority or 0 for candidate in ordered]
    assert ranks == sorted(ranks, reverse=True), "highest priority first, those without one last"
    for earlier, later in pairwise(ordered):
        if earlier.priority == later.priority:
            assert earlier.local or not later.local, "the local node first"
            assert earlier.local or later.local or earlier.hops <= later.hops, "the nearest first"


@pytest.mark.slow
@settings(max_examples=50)
@given(CANDIDATES.filter(bool), st.integers(1, 20_000))
def test_consecutive_nodes_spread_their_first_choice_evenly(candidates: list[Candidate], node: int) -> None:
    ties = [Candidate(candidate.address) for candidate in candidates]
    firsts = Counter(address_order(ties, number)[0] for number in range(node, node + 2 * len(ties)))
    assert firsts == dict.fromkeys((candidate.address for candidate in ties), 2)
