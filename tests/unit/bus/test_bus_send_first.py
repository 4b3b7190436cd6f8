"""Sending first changes when the books are kept, but neither what they say nor what is sent."""

import random

import pytest
from covey.bus.codec import encode_envelope
from covey.bus.counters import Counters
from covey.bus.messages import Kind, NodeInfo
from covey.bus.peers import framing
from covey.bus.peers.session import Deliver, Session, Transmit, parse_frame
from msgspec.structs import replace
from support.bus.router import make_router, reply, request

SIZES = (0, 10, 300, 3000, 9000, 300_000)
PARTS = ("_window", "pacer", "backlog", "_assembler")


def state_of(session):
    """Return a session's attributes, with a summary of those that are objects of their own."""
    state = {name: getattr(session, name) for name in Session.__slots__ if name not in PARTS}
    waiting = [message.frames for message in session.backlog]
    return state, session._window.totals, session._window.bytes, session.pacer.limit(0.0), waiting


class Line:
    """Two sessions, and the frames between them. With `sends_first`, it uses their halves as the links do."""

    def __init__(self, sends_first):
        self.sends_first = sends_first
        self.sessions = [Session(7, side, 0.0, Counters()) for side in (0, 1)]
        self.sessions[1].route = (b"route",)
        self.in_transit = [[], []]
        self.log = []
        self.shortcuts = 0
        for session in self.sessions:
            session.token = 99
            session.attach(0.0, 0)

    def perform(self, side, effects):
        for effect in effects:
            if isinstance(effect, Transmit):
                frames = framing.pack(effect.frames[len(self.sessions[side].route) :], encrypted=True)
                self.in_transit[1 - side].append(frames)
                self.log.append((side, "sent", [bytes(frame) for frame in frames]))
            else:
                self.log.append((side, "delivered", [bytes(frame) for frame in effect.frames]))

    def send(self, now, side, frames):
        session = self.sessions[side]
        if self.sends_first and (packed := session.pack_next(*frames)):
            self.shortcuts += 1
            self.perform(side, [Transmit([*session.route, packed])])
            session.record_sent(now, frames, "store")
        else:
            self.perform(side, session.send(now, Kind.REQUEST, frames, "store"))

    def receive(self, now, side, frames):
        session = self.sessions[side]
        if self.sends_first and len(frames) == 1 and (taken := session.take_packed(frames[0], 99)):
            message, ack = taken
            self.shortcuts += 1
            self.perform(side, [Deliver(side, message)])
            self.perform(side, session.record_taken(now, ack, message))
        else:
            frames = framing.unpack(frames, max(SIZES))
            type, _, sequence, ack, extra = parse_frame(frames[0], len(frames))
            self.perform(side, session.handle_frame(now, type, sequence, ack, extra, frames[1:]))

    def step(self, now, chance):
        side = chance.randrange(2)
        session, arrived = self.sessions[side], self.in_transit[side]
        action = chance.choices(("send", "receive", "lose", "repeat", "tick", "slow"), (25, 100, 2, 2, 8, 2))[0]
        if action == "send" and session.unacknowledged < 20:
            frame = encode_envelope(request("store", chance.randrange(1, 999)))
            self.send(now, side, [frame, bytes(chance.choices(SIZES, (9, 9, 9, 4, 2, 1))[0])])
        elif action == "receive" and arrived:
            self.receive(now, side, arrived.pop(0))
        elif action == "lose" and arrived:
            arrived.pop(0)
        elif action == "repeat" and arrived:
            self.receive(now, side, arrived[0])
        elif action == "tick":
            self.perform(side, session.handle_deadline(now))
        elif action == "slow":
            self.perform(side, session.set_slow(now, not session.wants_slow))


@pytest.mark.parametrize("seed", range(10))
def test_the_halves_of_a_session_do_what_its_general_methods_do(seed):
    general, halves = Line(sends_first=False), Line(sends_first=True)
    chances = random.Random(seed), random.Random(seed)
    for step in range(500):
        for line, chance in zip((general, halves), chances, strict=True):
            line.log.clear()
            line.step(step * 0.02, chance)
        assert halves.log == general.log
        assert list(map(state_of, halves.sessions)) == list(map(state_of, general.sessions))
        for session in halves.sessions:
            session.check_invariants()
    assert halves.shortcuts


def route_at_random(seed, try_send_share):
    """Route calls and responses, of which `try_send` takes a share, and return the outputs and the router's books."""
    chance, taker = random.Random(seed), random.Random(seed)
    router = make_router()
    router.connections.add_inbound_peer(b"p", NodeInfo(2, "n2", "id2", "c1"))
    outputs = []

    def try_send(output):
        is_taken = taker.random() < try_send_share
        if is_taken:
            outputs.append(output)
        return is_taken

    for now in range(200):
        number = chance.randrange(1, 6)
        extras = chance.choice(
            [{}, {"causes": ("trace",)}, {"headers": ({"a": "b"},)}, {"headers": ({"a": "b" * 5000},)}]
        )
        call = request(chance.choice(["store", "store@2", "store@n2", "store@9", "nobody"]), number, **extras)
        caller = router.clients["a"].source
        route, key, envelope, *more = chance.choice(
            [
                (router.from_client, "a", call),
                (router.from_client, "s", reply(chance.choice([caller, "remote@2"]), number)),
                (router.from_link, 2, reply(caller, number)),
                (router.from_inbound_peer, b"p", replace(call, source=chance.choice(["remote@2", "forged@3"])), ""),
            ]
        )
        outputs.extend(route(key, envelope, b"\x80", float(now), *more, try_send))
        router.check_invariants()
    pending = {source: sorted(table) for source, table in router.exchange.pending.by_source.items()}
    windows = [client.window.totals for client in router.clients.values()]
    return outputs, pending, windows, router.counters, router.exchange.latencies.state()


@pytest.mark.parametrize("seed", range(10))
def test_the_router_sends_and_records_the_same_whichever_outputs_leave_at_once(seed):
    returned = route_at_random(seed, try_send_share=0.0)
    assert returned[3]["replies"]
    assert route_at_random(seed, try_send_share=0.5) == returned
    assert route_at_random(seed, try_send_share=1.0) == returned


def test_a_call_leaves_before_it_is_recorded_and_so_does_its_response():
    router = make_router()
    caller = router.clients["a"]
    seen = []

    def try_send(output):
        seen.append((output.kind, caller.in_flight, router.counters["requests"], router.counters["replies"]))
        return True

    assert router.from_client("a", request(), b"", 0.0, try_send) == []
    assert router.from_client("s", reply(caller.source, 7), b"", 0.0, try_send) == []
    assert seen == [(Kind.REQUEST, 0, 0, 0), (Kind.REPLY, 1, 1, 0)]
    assert caller.in_flight == 0
