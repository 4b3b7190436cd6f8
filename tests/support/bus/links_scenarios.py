"""Scenarios for two brokers, each with one fault. They run in the simulation of `links_world.py`."""

from collections.abc import Callable

from covey.bus.messages import Kind
from covey.bus.peers.acceptor import Acceptor
from covey.bus.peers.dialer import ADDRESS_TIMEOUT_SECONDS, BUSY_PEER_TIMEOUT_SECONDS, PROBE_INTERVAL_SECONDS
from covey.bus.peers.session import (
    END_UNKNOWN_SESSION,
    OPEN,
    PEER_TIMEOUT_SECONDS,
    RESUME,
    SLOW_HEARTBEAT_SECONDS,
    Transmit,
    encode_frame,
)

from support.bus.links_world import ADDRESSES, World

# Sessions are checked every quarter of a second, and messages take time.
DETECTION_SECONDS = PEER_TIMEOUT_SECONDS + 0.5


def connected(seed: int = 1) -> World:
    world = World(seed)
    world.send_a()
    world.run(0.5)
    assert world.a.up
    assert len(world.keys) == 1
    return world


def idle_link_stays_up_with_one_heartbeat_a_second() -> None:
    world = connected()
    steps = world.steps
    world.run(30.0)
    assert world.a.up, "an idle link stays up"
    assert world.keys
    assert not world.downs
    assert world.steps - steps < 30 * 8  # Pings, pongs and the acceptor's periodic checks.


def slow_session_is_cheap_and_detects_failure_promptly_after_a_send() -> None:
    world = connected()
    world.call_dialer("set_slow", True)
    steps = world.steps
    world.run(65.0)
    assert world.a.up and world.keys and not world.downs
    assert world.steps - steps < 65
    world.stop("A", "B")
    world.send_a()
    world.run(DETECTION_SECONDS)
    assert [side for _, side, _ in world.downs] == ["A"], "silence is detected in time"
    world.run(SLOW_HEARTBEAT_SECONDS)
    assert sorted(side for _, side, _ in world.downs) == ["A", "B"]
    world.heal()
    world.send_a()
    world.run(3.0)
    assert world.a.up
    world.check_healed()


def _check_stall_is_detected(directions: str) -> None:
    world = connected()
    world.stop(*directions)
    failed_at = world.now
    for _ in range(20):
        world.send_a()
        world.send_b()
        world.run(0.01)
    limit = DETECTION_SECONDS
    if directions == "B":  # B hears the dialer until that gives up the address.
        limit += ADDRESS_TIMEOUT_SECONDS
    world.run(limit if directions == "AB" else limit - 0.2)
    first = {side: at for at, side, _ in reversed(world.downs)}
    assert set(first) == {"A", "B"}, "silence is detected in time"
    assert all(at - failed_at <= limit for at in first.values())
    lost = {side: sum(down.lost for _, by, down in world.downs if by == side) for side in "AB"}
    assert lost["A"] >= (20 if "A" in directions else 0)
    assert lost["B"] >= (20 if "B" in directions else 0)
    world.heal()
    world.send_a()
    world.run(3.0)
    assert world.a.up
    world.check_healed()


def broken_connection_is_resumed_without_a_report() -> None:
    world = connected()
    for number in range(600):
        world.send_a()
        world.send_b()
        world.run(0.002)
        if number % 120 == 30:
            world.break_connection()
    world.run(2.0)
    assert not world.downs
    assert world.a.counters.resumed == 5
    assert world.connection_count == 6
    world.check_healed()


def peer_restart_is_detected() -> None:
    world = connected()
    world.stop("A")  # The next messages do not arrive.
    for _ in range(3):
        world.send_a()
    world.start_b()
    world.run(0.02)
    world.heal()
    world.run(1.0)
    (down,) = [down for _, side, down in world.downs if side == "A"]
    assert (down.reached, down.lost) == (True, 3)
    assert "restarted" in down.reason, "a peer restart is detected"
    world.send_a()
    world.run(1.0)
    world.check_healed()


def unknown_session_is_refused_on_the_open_connection() -> None:
    world = connected()
    key = world.keys[-1]
    world.b.end(world.now, key, "forgotten", END_UNKNOWN_SESSION)  # Its END frame is lost.
    world.keys.clear()
    world.send_a()
    world.run(0.1)
    assert world.downs, "an unknown session is refused"
    (down,) = [down for _, side, down in world.downs if side == "A"]
    assert down.lost == 1


def refused_connection_is_reported_at_once() -> None:
    world = connected()
    world.refusing = True
    world.break_connection()
    broken_at = world.now
    world.run(1.0)
    ((at, side, down),) = world.downs
    assert side == "A"
    assert "refused" in down.reason
    assert at - broken_at < 0.3
    world.send_a()
    world.run(0.5)
    _, _, second = world.downs[1]
    assert not second.reached  # The request certainly had no effect.


def pause_below_the_timeout_keeps_the_session() -> None:
    for side in "AB":
        world = connected()
        world.pause(side)
        world.after(PEER_TIMEOUT_SECONDS - 1.0, lambda world=world, side=side: world.resume(side))  # type: ignore[misc]
        world.run(10.0)
        assert not world.downs
        world.check_healed()


def busy_peer_keeps_its_connection() -> None:
    world = connected()
    world.send_a()
    world.run(0.1)
    world.pause("B")
    world.send_a()
    world.run(PEER_TIMEOUT_SECONDS - 0.5)
    world.resume("B")
    world.run(10.0)
    assert (world.connection_count, world.downs) == (1, [])
    world.check_healed()


def busy_peer_is_dialled_once() -> None:
    world = World(1)
    world.pause("B")
    world.send_a()
    world.run(BUSY_PEER_TIMEOUT_SECONDS - 0.5)
    world.resume("B")
    world.run(10.0)
    assert (world.a.up, world.connection_count, world.downs) == (True, 1, [])
    world.check_healed()


def peer_that_stays_busy_is_reported_before_a_call_times_out() -> None:
    world = World(1)
    world.pause("B")
    world.send_a()
    world.run(9.0)
    ((_, _, down),) = world.downs
    assert down.reason == f"{ADDRESSES[0]}: no response in 6 s; {ADDRESSES[1]}: no response in 2 s"
    assert not down.reached


def lost_last_message_is_resent() -> None:
    world = connected()
    world.loss = 1.0
    world.send_a()
    world.send_b()
    world.loss = 0.0
    world.run(2.5)
    assert not world.downs
    world.check_healed()


def unacknowledged_messages_are_bounded() -> None:
    world = connected()
    world.stop("A", "B")
    for kind in (Kind.EVENT, Kind.REQUEST, Kind.REPLY):
        for _ in range(11_000):
            world.send_a(kind=kind)
    assert world.a.session.unacknowledged == 10_000
    world.heal()
    world.run(3.0)
    assert world.a.session.unacknowledged == 0
    world.check_healed()


def stall_in_both_directions_is_reported_on_both_sides() -> None:
    _check_stall_is_detected("AB")


def stall_from_the_dialer_is_reported_on_both_sides() -> None:
    _check_stall_is_detected("A")


def stall_from_the_acceptor_is_reported_on_both_sides() -> None:
    _check_stall_is_detected("B")


def side_that_times_out_notifies_its_peer() -> None:
    world = connected()
    world.call_dialer("set_addresses", ADDRESSES[:1])
    world.stop("B")
    world.run(DETECTION_SECONDS)
    assert [side for _, side, _ in world.downs] == ["A", "B"], "the peer is notified of a timeout"


def pause_of_both_sides_is_not_a_timeout() -> None:
    for seed in range(1, 7):
        world = connected(seed)
        world.pause("A")
        world.pause("B")
        world.run(9.0)
        world.heal()
        world.run(3.0)
        assert not world.downs, "a local pause is not a peer failure"
        assert world.a.up


def replaced_session_ends_at_once() -> None:
    world = connected()
    world.refusing = True
    world.break_connection()
    world.run(0.5)
    assert [side for _, side, _ in world.downs] == ["A"]
    world.refusing = False
    world.send_a()
    world.run(0.5)
    assert [side for _, side, _ in world.downs] == ["A", "B"], "a replaced session ends"
    _, _, down = world.downs[1]
    assert down.reason == "the peer opened a new session"
    world.check_healed()


def stale_handshake_does_not_move_the_session() -> None:
    acceptor = Acceptor()
    acceptor.handle_frames(1.0, b"\0old", [encode_frame(OPEN, 7, 1)])
    acceptor.handle_frames(1.1, b"\0new", [encode_frame(RESUME, 7, 3)])
    assert not acceptor.handle_frames(1.2, b"\0mid", [encode_frame(RESUME, 7, 2)]), "a stale handshake is ignored"
    (transmit,) = acceptor.send(1.3, (7).to_bytes(8, "big"), Kind.EVENT, [b"h", b"b"])
    assert isinstance(transmit, Transmit)
    assert transmit.frames[0] == b"\0new"
    assert acceptor.counters["sessions_late"] == 1


def _exchange_messages(world: World, seconds: float) -> None:
    for _ in range(int(seconds / 0.05)):
        world.send_a()
        world.send_b()
        world.run(0.05)


def session_leaves_a_dead_address_and_returns_after_a_probe() -> None:
    world = connected()
    first, second = ADDRESSES
    assert world.a.address == first
    world.black_hole(first)
    _exchange_messages(world, ADDRESS_TIMEOUT_SECONDS + 0.5)
    assert (world.a.up, world.a.address) == (True, second)
    _exchange_messages(world, 2 * PROBE_INTERVAL_SECONDS)
    assert world.a.address == second, "a failed probe does not disturb the session"
    world.dead = set()
    _exchange_messages(world, PROBE_INTERVAL_SECONDS + 3.0)
    assert (world.a.up, world.a.address) == (True, first)
    world.run(1.0)
    assert not world.downs
    assert world.a.counters.resumed == 2
    world.check_healed()


def session_leaves_an_address_that_fails_in_one_direction() -> None:
    first, second = ADDRESSES
    moments = [0.0005 * n for n in range(16)] + [0.12 * n for n in range(1, 10)]
    for directions in ("A", "B"):
        for seed, moment in enumerate(moments):
            for busy in (True, False):
                world = World(seed)
                world.send_a()
                world.run(moment)
                world.black_hole(first, directions)
                if busy:
                    _exchange_messages(world, 1.0)
                world.run(4.5)
                world.send_b()  # This is the response to A's request.
                world.run(0.5)
                assert not world.downs, (directions, moment, busy, world.downs)
                assert (world.a.up, world.a.address) == (True, second)
                world.check_healed()


def slow_session_leaves_a_dead_address_when_vouching_ends() -> None:
    first, second = ADDRESSES
    for directions in ("A", "B", "AB"):
        world = connected()
        world.call_dialer("set_slow", True)
        world.run(8.0)
        world.black_hole(first, directions)
        world.send_b()
        world.run(2.0)
        world.call_dialer("set_slow", False)
        world.run(1.5)
        assert not world.downs, (directions, world.downs)
        assert (world.a.up, world.a.address) == (True, second)
        world.check_healed()


def session_leaves_a_dead_address_despite_repeated_end_of_vouching() -> None:
    """Repeating the notification must not extend the address timeout."""
    first, second = ADDRESSES
    world = connected()
    world.black_hole(first)
    for _ in range(5):
        world.send_a()
        world.call_dialer("set_slow", False)
        world.run(0.9)
    assert (world.a.up, world.a.address) == (True, second)
    assert not world.downs
    world.check_healed()


def large_message_on_a_slow_link_arrives() -> None:
    world = connected()
    world.rate = 5000 / (ADDRESS_TIMEOUT_SECONDS + 1.0)
    world.send_a(5000)
    world.run(4 * PEER_TIMEOUT_SECONDS)
    assert not world.downs
    world.check_healed()


def new_address_order_moves_the_session_without_loss() -> None:
    world = connected()
    first, second = ADDRESSES
    for addresses, expected in (((second, first), second), ((first,), first), ((second,), second)):
        _exchange_messages(world, 0.2)
        world.call_dialer("set_addresses", addresses)
        world.run(0.2)
        assert (world.a.up, world.a.address) == (True, expected)
    _exchange_messages(world, 1.0)
    assert not world.downs
    world.check_healed()
    world.call_dialer("set_addresses", ())
    world.run(0.1)
    assert not world.a.up
    ((_, _, down),) = [item for item in world.downs if item[1] == "A"]
    assert "no network" in down.reason


def dead_preferred_address_does_not_disturb_the_session() -> None:
    world = connected()
    first, second = ADDRESSES
    world.black_hole(second)
    world.call_dialer("set_addresses", (second, first))
    steps = world.connection_count
    _exchange_messages(world, 3.0)
    assert (world.a.up, world.a.address, world.connection_count - steps) == (True, first, 0)
    assert not world.downs
    world.check_healed()


SCENARIOS: tuple[Callable[[], None], ...] = (
    pause_of_both_sides_is_not_a_timeout,
    replaced_session_ends_at_once,
    stale_handshake_does_not_move_the_session,
    stall_in_both_directions_is_reported_on_both_sides,
    stall_from_the_dialer_is_reported_on_both_sides,
    stall_from_the_acceptor_is_reported_on_both_sides,
    side_that_times_out_notifies_its_peer,
    idle_link_stays_up_with_one_heartbeat_a_second,
    slow_session_is_cheap_and_detects_failure_promptly_after_a_send,
    broken_connection_is_resumed_without_a_report,
    peer_restart_is_detected,
    unknown_session_is_refused_on_the_open_connection,
    refused_connection_is_reported_at_once,
    pause_below_the_timeout_keeps_the_session,
    busy_peer_keeps_its_connection,
    busy_peer_is_dialled_once,
    peer_that_stays_busy_is_reported_before_a_call_times_out,
    lost_last_message_is_resent,
    unacknowledged_messages_are_bounded,
    session_leaves_a_dead_address_and_returns_after_a_probe,
    session_leaves_an_address_that_fails_in_one_direction,
    slow_session_leaves_a_dead_address_when_vouching_ends,
    session_leaves_a_dead_address_despite_repeated_end_of_vouching,
    large_message_on_a_slow_link_arrives,
    new_address_order_moves_the_session_without_loss,
    dead_preferred_address_does_not_disturb_the_session,
)
