"""The failure detector: silence, fast probes, suspicion, and the reset after a local pause."""

import pytest
from covey.components.liveness.failure_detector import FailureDetector
from covey.components.liveness.settings import Settings


def make_detector(*numbers: int) -> FailureDetector:
    detector = FailureDetector(Settings())
    detector.set_observed([(n, "", f"b{n}") for n in numbers], 0.0)
    return detector


def advance(detector: FailureDetector, until: float) -> list[tuple[float, list[int]]]:
    """Tick at each deadline up to `until`, and return when which nodes were probed."""
    probes = []
    while (at := detector.deadline) is not None and at <= until:
        probed = detector.tick(at)
        if probed:
            probes.append((round(at, 3), [peer.number for peer in probed]))
    return probes


def silent_since(detector: FailureDetector, number: int) -> float | None:
    return min((peer.state_since for peer in detector if peer.number == number and peer.state != "alive"), default=None)


def test_a_silent_peer_gets_three_fast_probes_and_then_becomes_a_suspect() -> None:
    detector = make_detector(2)
    assert advance(detector, 3.95) == [(3.0, [2]), (3.3, [2]), (3.6, [2])]
    assert detector.suspects == ()
    advance(detector, 4.0)
    assert detector.suspects == ((2, ""),)
    assert detector.deadline is None


def test_contact_from_the_same_boot_id_clears_a_suspicion() -> None:
    detector = make_detector(2)
    advance(detector, 5)
    detector.record_contact(2, "", "b2", 5.0)
    assert detector.suspects == () and silent_since(detector, 2) is None
    assert detector.deadline == 8.0


def test_a_node_is_healthy_only_if_it_acknowledges_on_every_network() -> None:
    detector = FailureDetector(Settings())
    detector.set_observed([(2, "a", "b2"), (2, "b", "b2"), (3, "a", "b3")], 0.0)
    assert not detector.healthy_nodes, "no peer has responded yet"
    for number, network in ((2, "a"), (2, "b"), (3, "a")):
        detector.record_ack(number, network, f"b{number}", 1, 0.5, 1.0)
    assert detector.healthy_nodes == {2, 3}
    detector.record_contact(3, "a", "b3", 3.0)
    detector.record_contact(2, "a", "b2", 3.0)
    detector.tick(4.0)
    assert detector.healthy_nodes == {3}, "one network of node 2 is silent"


def test_contact_from_another_boot_id_is_ignored() -> None:
    detector = make_detector(2)
    for at in (1.0, 2.0, 3.0):
        detector.record_contact(2, "", "other", at)
    advance(detector, 4)
    assert detector.suspects == ((2, ""),)


def test_a_closed_link_starts_fast_probing_at_once() -> None:
    detector = make_detector(2)
    detector.start_fast_probing(2, 1.0)
    detector.start_fast_probing(9, 1.0)
    assert [peer.number for peer in detector.tick(1.0)] == [2]
    detector.start_fast_probing(2, 1.2)
    advance(detector, 2.0)
    assert detector.suspects == ((2, ""),)


def test_a_message_queued_before_fast_probing_began_does_not_end_it() -> None:
    detector = make_detector(2)
    detector.start_fast_probing(2, 1.0)
    detector.record_contact(2, "", "b2", 1.2, local_delay=0.25)
    assert silent_since(detector, 2) == 1.0
    detector.record_contact(2, "", "b2", 1.2, local_delay=0.1)
    assert silent_since(detector, 2) is None


def test_the_round_trip_time_excludes_queueing_at_both_ends() -> None:
    detector = make_detector(2)
    detector.record_ack(2, "", "b2", 1, 0.5, 1.0, local_delay=0.25, remote_delay=0.2)
    (peer,) = detector
    assert peer.rtt == pytest.approx(0.05)


def test_a_response_ends_fast_probing() -> None:
    detector = make_detector(2)
    detector.start_fast_probing(2, 1.0)
    assert [peer.number for peer in detector.tick(1.0)] == [2]
    detector.record_contact(2, "", "b2", 1.1)
    assert advance(detector, 3.9) == [] and detector.suspects == ()


def test_a_local_pause_restarts_all_timeouts() -> None:
    detector = make_detector(2, 3)
    advance(detector, 2)
    detector.reset_after_pause(60.0)
    assert advance(detector, 62.9) == []
    advance(detector, 64.0)
    assert detector.suspects == ((2, ""), (3, ""))


def test_a_new_topology_keeps_the_state_of_unchanged_boot_ids_only() -> None:
    detector = make_detector(2, 3)
    advance(detector, 4)
    detector.set_observed([(2, "", "b2"), (3, "", "new"), (4, "", "b4")], 4.5)
    assert detector.suspects == ((2, ""),)
    assert detector.deadline == 7.5


def test_a_peer_that_is_no_longer_observed_is_forgotten() -> None:
    detector = make_detector(2)
    detector.set_observed([], 1.0)
    assert detector.deadline is None and detector.tick(99) == [] and silent_since(detector, 2) is None


def test_an_invalid_transition_is_an_error() -> None:
    detector = make_detector(2)
    with pytest.raises(KeyError):
        next(iter(detector)).transition("timeout", 1.0)
