"""A server that avoids the leadership still votes, and leads only while no other server can."""

from covey.components.registry import messages
from covey.errors import Refused
from support.registry.clients import SERVICE
from support.registry.cluster import SETTINGS, RegistryCluster


def start_cluster(seed: int = 1, servers: int = 3) -> tuple[RegistryCluster, list[int]]:
    """Return a settled cluster and its servers, of which the first is the primary."""
    cluster = RegistryCluster(seed, servers)
    primary = cluster.wait_writable()
    cluster.world.run(1.0)
    return cluster, [primary, *(number for number in cluster.servers if number != primary)]


def set_reluctant(cluster: RegistryCluster, *numbers: int, is_reluctant: bool = True) -> None:
    for number in numbers:
        cluster.world.feed(number, SERVICE, messages.ReluctanceChanged(is_reluctant))


def wait_for_primary(cluster: RegistryCluster, number: int, within: float) -> None:
    cluster.world.eventually(lambda: cluster.primary == number and cluster.is_writable(), within, f"{number} leads")


def test_a_reluctant_primary_hands_over_at_once_to_the_willing_server() -> None:
    cluster, (primary, reluctant, willing) = start_cluster()
    epoch = cluster.server(primary).epoch
    set_reluctant(cluster, reluctant)
    cluster.world.run(1.0)
    set_reluctant(cluster, primary)
    wait_for_primary(cluster, willing, within=0.1)
    assert cluster.server(willing).epoch == epoch + 1
    cluster.finish()


def test_the_primary_stays_while_all_are_reluctant_and_hands_over_when_one_is_no_longer() -> None:
    cluster, (primary, second, third) = start_cluster()
    epoch = cluster.server(primary).epoch
    set_reluctant(cluster, second, third)
    cluster.world.run(1.0)
    set_reluctant(cluster, primary)
    cluster.world.run(2 * SETTINGS.hand_over_retry_seconds)
    assert cluster.is_writable() and cluster.server(cluster.primary).epoch == epoch
    set_reluctant(cluster, third, is_reluctant=False)
    wait_for_primary(cluster, third, within=2.0)


def test_a_reluctant_server_votes_and_lets_the_other_win_when_the_primary_crashes() -> None:
    for seed in range(6):
        cluster, (primary, reluctant, willing) = start_cluster(seed)
        epoch = cluster.server(primary).epoch
        set_reluctant(cluster, reluctant)
        cluster.crash(primary)
        wait_for_primary(cluster, willing, within=SETTINGS.min_election_seconds)
        assert cluster.server(willing).epoch == epoch + 1


def test_a_reluctant_server_with_the_only_complete_log_leads_and_then_hands_over() -> None:
    cluster, (primary, reluctant, behind) = start_cluster()
    set_reluctant(cluster, reluctant)
    cluster.crash(behind)
    write = cluster.probe(primary)
    cluster.world.eventually(lambda: write.is_over, 2.0)
    cluster.crash(primary)
    cluster.start(behind)
    cluster.world.eventually(lambda: cluster.primary == reluctant, 4.0)
    wait_for_primary(cluster, behind, within=2.0)
    cluster.finish()


def test_a_failed_hand_over_is_repeated_with_another_server() -> None:
    cluster, (primary, *others) = start_cluster()
    cluster.world.pause(min(others))  # Of equally current servers, the lowest is chosen.
    set_reluctant(cluster, primary)
    cluster.world.run(SETTINGS.transfer_timeout_seconds + 0.5)
    write = cluster.probe(primary)
    cluster.world.eventually(lambda: write.is_over, 0.5, "writes go on between the attempts")
    assert cluster.primary == primary
    wait_for_primary(cluster, max(others), within=SETTINGS.hand_over_retry_seconds)


def test_a_requested_transfer_passes_over_a_reluctant_server() -> None:
    cluster, (_, *others) = start_cluster()
    set_reluctant(cluster, min(others))
    cluster.world.run(1.0)
    refused = cluster.transfer_leadership(min(others))
    cluster.world.eventually(lambda: refused.is_over, 1.0)
    assert isinstance(refused.result, Refused)
    granted = cluster.transfer_leadership()
    cluster.world.eventually(lambda: granted.is_over, 1.0)
    assert cluster.primary == max(others)


def test_a_reluctant_sole_server_keeps_leading() -> None:
    cluster, (primary,) = start_cluster(servers=1)
    set_reluctant(cluster, primary)
    cluster.finish()
