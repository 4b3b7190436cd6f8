"""Short stories of two brokers, each with one thing that goes wrong; `links_world.py` is where they play."""

from __future__ import annotations

from collections.abc import Callable

from covey.bus.messages import Kind
from covey.bus.peers.acceptor import Acceptor
from covey.bus.peers.dialer import ADDRESS_TIMEOUT_SECONDS, PROBE_INTERVAL_SECONDS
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

TOLD = PEER_TIMEOUT_SECONDS + 0.5  # a look at all sessions every quarter of a second, and delays


def connected(seed: int = 1) -> World:
    world = World(seed)
    world.send_a()
    world.run(0.5)
    assert world.a.up
    assert len(world.keys) == 1
    return world


def an_idle_connection_stays_up_for_a_heartbeat_a_second() -> None:
    world = connected()
    steps = world.steps
    world.run(30.0)
    assert world.a.up, "an idle link stays up"
    assert world.keys
    assert not world.downs
    assert world.steps - steps < 30 * 8  # ping and pong, and the looks of the side that is dialled


def a_calm_connection_costs_little_and_who_waits_is_told_as_ever() -> None:
    world = connected()
    world.do_a("set_slow", True)
    steps = world.steps
    world.run(65.0)
    assert world.a.up and world.keys and not world.downs
    assert world.steps - steps < 65
    world.stop("A", "B")
    world.send_a()
    world.run(TOLD)
    assert [side for _, side, _ in world.downs] == ["A"], "silence is detected in time"
    world.run(SLOW_HEARTBEAT_SECONDS)
    assert sorted(side for _, side, _ in world.downs) == ["A", "B"]
    world.heal()
    world.send_a()
    world.run(3.0)
    assert world.a.up
    world.check_healed()


def _pulled(ways: str) -> None:
    world = connected()
    world.stop(*ways)
    pulled = world.now
    for _ in range(20):
        world.send_a()
        world.send_b()
        world.run(0.01)
    told = TOLD
    if ways == "B":  # the dialer has hung up to try the other address, so the other side heard it until then
        told += ADDRESS_TIMEOUT_SECONDS
    world.run(told if ways == "AB" else told - 0.2)
    first = {side: at for at, side, _ in reversed(world.downs)}
    assert set(first) == {"A", "B"}, "silence is detected in time"
    assert all(at - pulled <= told for at in first.values())
    lost = {side: sum(down.lost for _, by, down in world.downs if by == side) for side in "AB"}
    assert lost["A"] >= (20 if "A" in ways else 0)
    assert lost["B"] >= (20 if "B" in ways else 0)
    world.heal()
    world.send_a()
    world.run(3.0)
    assert world.a.up
    world.check_healed()


def a_broken_connection_is_resumed_and_nobody_is_told() -> None:
    world = connected()
    for number in range(600):
        world.send_a()
        world.send_b()
        world.run(0.002)
        if number % 120 == 30:
            world.break_wire()
    world.run(2.0)
    assert not world.downs
    assert world.a.counters.resumed == 5
    assert world.made == 6
    world.check_healed()


def a_peer_that_was_started_anew_is_told_apart() -> None:
    world = connected()
    world.stop("A")  # what is sent now does not arrive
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


def a_peer_that_forgot_the_session_says_so_on_the_living_connection() -> None:
    world = connected()
    key = world.keys[-1]
    world.b.end(world.now, key, "forgotten", END_UNKNOWN_SESSION)  # its goodbye is lost
    world.keys.clear()
    world.send_a()
    world.run(0.1)
    assert world.downs, "an unknown session is refused"
    (down,) = [down for _, side, down in world.downs if side == "A"]
    assert down.lost == 1


def a_refused_peer_is_told_at_once() -> None:
    world = connected()
    world.refusing = True
    world.break_wire()
    broken = world.now
    world.run(1.0)
    ((at, side, down),) = world.downs
    assert side == "A"
    assert "refused" in down.reason
    assert at - broken < 0.3
    world.send_a()
    world.run(0.5)
    _, _, second = world.downs[1]
    assert not second.reached  # surely nothing happened


def a_pause_of_either_side_below_the_limit_costs_nothing() -> None:
    for side in "AB":
        world = connected()
        world.pause(side)
        world.after(PEER_TIMEOUT_SECONDS - 1.0, lambda world=world, side=side: world.resume(side))  # type: ignore[misc]
        world.run(10.0)
        assert not world.downs
        world.check_healed()


def the_last_message_lost_within_a_connection_is_sent_again() -> None:
    world = connected()
    world.loss = 1.0
    world.send_a()
    world.send_b()
    world.loss = 0.0
    world.run(2.5)
    assert not world.downs
    world.check_healed()


def what_is_not_confirmed_is_bounded() -> None:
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


def a_pulled_cable_is_told_on_both_sides_within_the_limit() -> None:
    _pulled("AB")


def a_way_that_swallows_what_the_dialer_says_is_told_on_both_sides() -> None:
    _pulled("A")


def a_way_that_swallows_what_the_listener_says_is_told_on_both_sides() -> None:
    _pulled("B")


def who_gives_up_says_so_where_it_may_still_be_heard() -> None:
    world = connected()
    world.do_a("set_addresses", ADDRESSES[:1])
    world.stop("B")
    world.run(TOLD)
    assert [side for _, side, _ in world.downs] == ["A", "B"], "the peer is notified of a timeout"


def a_pause_of_both_sides_at_once_is_no_silence() -> None:
    for seed in range(1, 7):
        world = connected(seed)
        world.pause("A")
        world.pause("B")
        world.run(9.0)
        world.heal()
        world.run(3.0)
        assert not world.downs, "a local pause is not a peer failure"
        assert world.a.up


def a_session_that_is_replaced_ends_at_once() -> None:
    world = connected()
    world.refusing = True
    world.break_wire()
    world.run(0.5)
    assert [side for _, side, _ in world.downs] == ["A"]
    world.refusing = False
    world.send_a()
    world.run(0.5)
    assert [side for _, side, _ in world.downs] == ["A", "B"], "a replaced session ends"
    _, _, down = world.downs[1]
    assert down.reason == "the peer opened a new session"
    world.check_healed()


def an_opening_that_comes_late_does_not_move_the_session() -> None:
    acceptor = Acceptor()
    acceptor.handle_frames(1.0, b"\0old", [encode_frame(OPEN, 7, 1)])
    acceptor.handle_frames(1.1, b"\0new", [encode_frame(RESUME, 7, 3)])
    assert not acceptor.handle_frames(1.2, b"\0mid", [encode_frame(RESUME, 7, 2)]), "a stale handshake is ignored"
    (said,) = acceptor.send(1.3, (7).to_bytes(8, "big"), Kind.EVENT, [b"h", b"b"])
    assert isinstance(said, Transmit)
    assert said.frames[0] == b"\0new"
    assert acceptor.counters["sessions_late"] == 1


def _talk(world: World, seconds: float) -> None:
    for _ in range(int(seconds / 0.05)):
        world.send_a()
        world.send_b()
        world.run(0.05)


def a_dead_network_is_left_with_the_session_and_returned_to_after_the_hold_down() -> None:
    world = connected()
    first, second = ADDRESSES
    assert world.a.address == first
    world.lose(first)
    _talk(world, ADDRESS_TIMEOUT_SECONDS + 0.5)
    assert (world.a.up, world.a.address) == (True, second)
    _talk(world, 2 * PROBE_INTERVAL_SECONDS)
    assert world.a.address == second, "a second connection that does not come about disturbs nothing"
    world.dead = set()
    _talk(world, PROBE_INTERVAL_SECONDS + 3.0)
    assert (world.a.up, world.a.address) == (True, first)
    world.run(1.0)
    assert not world.downs
    assert world.a.counters.resumed == 2
    world.check_healed()


def a_way_that_fails_in_one_direction_is_left_at_any_moment() -> None:
    first, second = ADDRESSES
    moments = [0.0005 * n for n in range(16)] + [0.12 * n for n in range(1, 10)]
    for ways in ("A", "B"):
        for seed, moment in enumerate(moments):
            for busy in (True, False):
                world = World(seed)
                world.send_a()
                world.run(moment)
                world.lose(first, ways)
                if busy:
                    _talk(world, 1.0)
                world.run(4.5)
                world.send_b()  # the answer to what A had asked
                world.run(0.5)
                assert not world.downs, (ways, moment, busy, world.downs)
                assert (world.a.up, world.a.address) == (True, second)
                world.check_healed()


def a_calm_connection_is_left_when_nobody_vouches_for_the_peer_any_more() -> None:
    first, second = ADDRESSES
    for ways in ("A", "B", "AB"):
        world = connected()
        world.do_a("set_slow", True)
        world.run(8.0)
        world.lose(first, ways)
        world.send_b()
        world.run(2.0)
        world.do_a("set_slow", False)
        world.run(1.5)
        assert not world.downs, (ways, world.downs)
        assert (world.a.up, world.a.address) == (True, second)
        world.check_healed()


def a_dead_address_is_left_though_it_is_said_again_that_nobody_vouches() -> None:
    """Each time the other side was given another second to answer, so the session died with its address."""
    first, second = ADDRESSES
    world = connected()
    world.lose(first)
    for _ in range(5):
        world.send_a()
        world.do_a("set_slow", False)
        world.run(0.9)
    assert (world.a.up, world.a.address) == (True, second)
    assert not world.downs
    world.check_healed()


def a_large_message_on_a_slow_line_arrives_though_its_answer_takes_long() -> None:
    world = connected()
    world.rate = 5000 / (ADDRESS_TIMEOUT_SECONDS + 1.0)
    world.send_a(5000)
    world.run(4 * PEER_TIMEOUT_SECONDS)
    assert not world.downs
    world.check_healed()


def another_order_moves_a_session_and_nothing_is_lost() -> None:
    world = connected()
    first, second = ADDRESSES
    for addresses, expected in (((second, first), second), ((first,), first), ((second,), second)):
        _talk(world, 0.2)
        world.do_a("set_addresses", addresses)
        world.run(0.2)
        assert (world.a.up, world.a.address) == (True, expected)
    _talk(world, 1.0)
    assert not world.downs
    world.check_healed()
    world.do_a("set_addresses", ())
    world.run(0.1)
    assert not world.a.up
    ((_, _, down),) = [each for each in world.downs if each[1] == "A"]
    assert "no network" in down.reason


def an_order_whose_best_address_is_dead_disturbs_nothing() -> None:
    world = connected()
    first, second = ADDRESSES
    world.lose(second)
    world.do_a("set_addresses", (second, first))
    steps = world.made
    _talk(world, 3.0)
    assert (world.a.up, world.a.address, world.made - steps) == (True, first, 0)
    assert not world.downs
    world.check_healed()


SCRIPTS: tuple[Callable[[], None], ...] = (
    a_pause_of_both_sides_at_once_is_no_silence,
    a_session_that_is_replaced_ends_at_once,
    an_opening_that_comes_late_does_not_move_the_session,
    a_pulled_cable_is_told_on_both_sides_within_the_limit,
    a_way_that_swallows_what_the_dialer_says_is_told_on_both_sides,
    a_way_that_swallows_what_the_listener_says_is_told_on_both_sides,
    who_gives_up_says_so_where_it_may_still_be_heard,
    an_idle_connection_stays_up_for_a_heartbeat_a_second,
    a_calm_connection_costs_little_and_who_waits_is_told_as_ever,
    a_broken_connection_is_resumed_and_nobody_is_told,
    a_peer_that_was_started_anew_is_told_apart,
    a_peer_that_forgot_the_session_says_so_on_the_living_connection,
    a_refused_peer_is_told_at_once,
    a_pause_of_either_side_below_the_limit_costs_nothing,
    the_last_message_lost_within_a_connection_is_sent_again,
    what_is_not_confirmed_is_bounded,
    a_dead_network_is_left_with_the_session_and_returned_to_after_the_hold_down,
    a_way_that_fails_in_one_direction_is_left_at_any_moment,
    a_calm_connection_is_left_when_nobody_vouches_for_the_peer_any_more,
    a_dead_address_is_left_though_it_is_said_again_that_nobody_vouches,
    a_large_message_on_a_slow_line_arrives_though_its_answer_takes_long,
    another_order_moves_a_session_and_nothing_is_lost,
    an_order_whose_best_address_is_dead_disturbs_nothing,
)
