"""Which routes are tried before a change of the networks, and which results allow it."""

import random
from collections.abc import Callable, Collection
from itertools import product

import pytest
from covey.bus.transport.traffic import Traffic
from covey.components.dcm.definitions import NetworkDefinition, NetworkTable, NodeDefinition, SubnetDefinition
from covey.components.dcm.network.routes import compute_routes
from covey.components.dcm.network.topology import CORE_SERVICES, Networks
from covey.components.dcm.network.trial import MAX_PEERS, Path, Trial, TrialReport
from covey.config.host_port import host_of
from covey.errors import Refused

SERVERS = (1, 2, 3)


def topology(count: int = 3, **priorities: dict[str, int]) -> Networks:
    """Return nodes that are on the networks A (10.1.0.0/16) and B (10.2.0.0/16)."""
    return build(dict.fromkeys(range(1, count + 1), (1, 2)), {1: "A", 2: "B"}, priorities)


def build(
    attached: dict[int, Collection[int]], subnets: dict[int, str], priorities: dict[str, dict[str, int]]
) -> Networks:
    return Networks(
        NetworkTable(
            {name: NetworkDefinition(name, name, priorities.get(name, {})) for name in subnets.values()},
            {f"s{n}": SubnetDefinition(f"s{n}", f"s{n}", f"10.{n}.0.0/16", name) for n, name in subnets.items()},
        ),
        {
            number: NodeDefinition(number, f"n{number}", "", "", tuple(f"10.{n}.0.{number}/16" for n in own), 7400)
            for number, own in attached.items()
        },
    )


def run(trial: Trial, works: Callable[[int, Path], bool] = lambda *_: True, **reports: TrialReport) -> list[str]:
    """Evaluate a trial. `reports` replaces the reports of some nodes, by name."""
    return trial.evaluate(
        {
            number: reports.get(f"n{number}", TrialReport(frozenset(path for path in paths if works(number, path))))
            for number, paths in trial.requests().items()
        }
    )


@pytest.mark.parametrize(
    "new", [topology(A={"registry": 1}, B={"registry": 9}), topology(A={"registry": 0, "plugin": 0}), topology()]
)
def test_a_change_that_takes_no_path_away_needs_no_node(new: Networks) -> None:
    """A repair must be possible however little of the cluster responds."""
    trial = Trial(topology(A={"registry": 0}), new, [1], SERVERS)
    assert trial.requests() == {} and trial.evaluate({}) == []


@pytest.mark.parametrize("service", CORE_SERVICES)
def test_a_service_is_not_left_with_a_network_that_fails_in_one_direction(service: str) -> None:
    trial = Trial(topology(4), topology(4, A={service: 0}), [1, 2, 3, 4], SERVERS)
    assert run(trial) == run(trial, lambda _, path: path.host.startswith("10.2.")) == []
    with pytest.raises(Refused, match=rf"work: n4 cannot reach n2 at 10.2.0.2 from 10.2.0.4 \({service}\) \("):
        run(trial, lambda origin, path: (origin, path.host) != (4, "10.2.0.2"))


def test_a_new_source_address_is_tried() -> None:
    attached = {1: (1, 2), 2: (3,)}
    old, new = build(attached, {1: "A", 2: "B", 3: "A"}, {}), build(attached, {1: "A", 2: "B", 3: "B"}, {})
    assert Trial(old, new, [1, 2], [1]).requests()[1] == {Path(2, "10.3.0.2", "10.2.0.1")}


def test_offline_nodes_are_named_and_do_not_count_towards_the_majority() -> None:
    old, new = topology(4), topology(4, A={"registry": 0})
    assert run(Trial(old, new, [1, 2, 3], SERVERS)) == ["it is unknown whether the new routes work for n4 (not online)"]
    with pytest.raises(Refused, match="2 registry servers must confirm the new routes, but only 1 can"):
        run(Trial(old, new, [1, 4], SERVERS))


def test_other_services_need_no_majority() -> None:
    trial = Trial(topology(), topology(A={"bulk": 0}), [1], SERVERS)
    assert run(trial) == ["it is unknown whether the new routes work for n2, n3 (not online)"]


def test_a_majority_also_confirms_its_unchanged_routes() -> None:
    """Only the routes to n3 change, but n1 and n2 are a majority only if they reach each other."""
    attached, subnets = {1: (1,), 2: (1,), 3: (1, 2)}, {1: "A", 2: "B"}
    trial = Trial(build(attached, subnets, {}), build(attached, subnets, {"B": {"registry": 0}}), SERVERS, SERVERS)
    with pytest.raises(Refused, match="n1 cannot reach n2"):
        run(trial, lambda _, path: path.node == 3)


def test_an_online_node_that_does_not_report_prevents_the_change() -> None:
    with pytest.raises(Refused, match=r"n4 could not try the new routes \(no response\)"):
        run(Trial(topology(4), topology(4, A={"dcm": 0}), [1, 2, 3, 4], SERVERS), n4=TrialReport(error="no response"))


def test_in_a_large_cluster_each_node_tries_few_peers_and_is_tried() -> None:
    requests = Trial(topology(40), topology(40, A={"groups": 0}), range(1, 41), SERVERS).requests()
    peers = {number: {path.node for path in paths} for number, paths in requests.items()}
    assert all(len(peers[number]) == MAX_PEERS and {*SERVERS} <= peers[number] | {number} for number in range(1, 41))
    assert set().union(*peers.values()) == set(range(1, 41))


def connected(networks: Networks, broken: Collection[tuple[str, str]]) -> set[tuple[int, int, str]]:
    """Return who reaches whom with the routes that the brokers would get, if these (source, host) pairs fail."""
    result = set()
    for origin in networks.nodes:
        routes, traffic = compute_routes(networks, origin), Traffic()
        traffic.set_routes(routes.paths)
        for (target, peer), service in product(routes.peers.items(), CORE_SERVICES):
            hosts = map(host_of, peer.lists.get(service, peer.addresses))
            if any((traffic.source_for(host), host) not in broken for host in hosts):
                result.add((origin, target, service))
    return result


def accepts_random_change(seed: int) -> bool:
    """Try a random change on a random faulty network, and check the decision against the brokers' routes."""
    rng = random.Random(seed)
    attached = {number: rng.sample((1, 2, 3), rng.randint(2, 3)) for number in range(1, 5)}
    old, new = (
        build(
            attached,
            {subnet: rng.choice("ABC") for subnet in (1, 2, 3)},
            {name: {rng.choice(CORE_SERVICES): rng.choice((0, 1, 2))} for name in "ABC"},
        )
        for _ in range(2)
    )
    hosts = [host for node in old.nodes.values() for host in node.hosts()]
    broken = {(source, host) for source in ("", *hosts) for host in hosts if rng.random() < 0.1}
    before, after = connected(old, broken), connected(new, broken)
    try:
        run(Trial(old, new, attached, SERVERS), lambda _, path: (path.source, path.host) not in broken)
    except Refused:
        assert len(after) < 4 * 3 * len(CORE_SERVICES), (
            f"seed {seed}: a change after which everything works was refused"
        )
        return False
    assert before <= after, f"seed {seed}: an accepted change cut {before - after}"
    return True


@pytest.mark.slow
def test_no_accepted_change_cuts_a_connection_and_no_working_one_is_refused() -> None:
    assert 10 < sum(map(accepts_random_change, range(60))) < 50
