"""On a full line, urgent messages and calls pass the streams, and every flow still arrives whole and in order.

The simulated line has a rate and an unlimited queue, which stands for those of libzmq, the kernel and a router.
"""

from collections import defaultdict
from dataclasses import dataclass
from functools import partial

import pytest
from covey.bus import codec
from covey.bus.messages import FIRST_RECEIPT_ID, Envelope, Kind, Role
from covey.bus.peers.acceptor import Acceptor
from covey.bus.peers.backlog import MAX_EVENT_DELAY_SECONDS
from covey.bus.peers.pacing import TcpPath
from covey.errors import Overloaded
from msgspec.structs import replace
from support.bus.links_world import ADDRESSES, World

RATE = 1_250_000
ROUND_TRIP = 0.08

EVENT = Envelope(Kind.EVENT, source="camera@2", topic="app.frames")
QUIET_EVENT = Envelope(Kind.EVENT, source="door@2", topic="app.door")
REPLY = Envelope(Kind.REPLY, (1,), "shop@2", "client-1@1", "shop.price")
TAPPED = Envelope(Kind.REPLY, (1,), "bus@2", "client-2@1", "bus.tap_next")
RENEWED = Envelope(Kind.REPLY, (1,), "registry@2", "registry@1", "registry.lease_renew")
CALL = Envelope(Kind.REQUEST, (1,), "client-1@1", "shop@2", "shop.price")
RENEWAL = Envelope(Kind.REQUEST, (1,), "registry@1", "registry@2", "registry.lease_renew", role=Role.COMPONENT)


@dataclass(eq=False)
class Sent:
    envelope: Envelope
    body: bytes
    at: float
    delay: float | None = None


class Line(World):
    """Requests travel from A to B, and everything else from B to A."""

    def __init__(self, seed=1, rate=RATE, round_trip=ROUND_TRIP, knows_window=True, **options):
        super().__init__(seed, **options)
        self.rate = rate
        self.delay = round_trip / 2
        self.messages = []
        self.arrivals = []
        self.refused = defaultdict(int)
        self.call_dialer("set_addresses", ADDRESSES[:1])
        self.call_dialer("set_keep_open", True)
        self.run(1.0)
        if knows_window:
            for holder in (self.a, *self.b.sessions.values()):
                holder.session.pacer.path = TcpPath(rate * round_trip, round_trip)

    def send(self, envelope, size=20):
        message = Sent(envelope, len(self.messages).to_bytes(4) + self.random.randbytes(size), self.now)
        frames = [codec.encode_envelope(envelope), message.body]
        try:
            if envelope.kind is Kind.REQUEST:
                self._perform("A", self.a.send(self.now, envelope.kind, frames), "send")
            else:
                self._perform("B", self.b.send(self.now, self.keys[-1], envelope.kind, frames), "send")
        except Overloaded:
            self.refused[envelope] += 1
        else:
            self.messages.append(message)

    def repeat(self, interval, seconds, envelope, size=20):
        self.every(interval, interval, self.now + seconds, partial(self.send, envelope, size))

    def delays(self, envelope):
        return [message.delay for message in self.messages if message.envelope == envelope]

    def _check_delivery(self, side, effect):
        envelope, body = effect.frames
        if envelope != b"hello":
            message = self.messages[int.from_bytes(body[:4])]
            assert (codec.decode_envelope(envelope), body) == (message.envelope, message.body)
            assert message.delay is None, "it arrived twice"
            message.delay = self.now - message.at
            self.arrivals.append(message)


def flood_with_events(line, seconds=8.0):
    line.repeat(0.02, seconds, EVENT, int(2 * line.rate * 0.02))
    line.repeat(0.1, seconds, RENEWED)
    line.run(1.0)
    line.repeat(0.1, seconds - 1, REPLY)
    line.repeat(0.1, seconds - 1, QUIET_EVENT)
    line.run(seconds + 4)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rate", "knows_window", "limit"), [(RATE, True, 0.15), (RATE, False, 0.4), (RATE / 10, True, 0.4)]
)
def test_renewals_and_replies_pass_twice_the_lines_rate_of_events(rate, knows_window, limit):
    line = Line(rate=rate, knows_window=knows_window)
    flood_with_events(line)
    assert max(line.delays(RENEWED) + line.delays(REPLY)) < limit
    assert not line.downs


@pytest.mark.slow
def test_a_full_line_stays_full_and_drops_only_the_heavy_publishers_events():
    line = Line()
    started_at = line.now
    flood_with_events(line)
    last = line.arrivals[-1]
    assert sum(len(message.body) for message in line.arrivals) > 0.93 * RATE * (last.at + last.delay - started_at)
    assert list(line.refused) == [EVENT]
    assert max(line.delays(EVENT)) < MAX_EVENT_DELAY_SECONDS + 1


def test_a_peer_without_pacing_gets_everything_in_the_order_sent():
    line = Line(make_acceptor=partial(Acceptor, may_pace=False))
    flood_with_events(line, seconds=2.0)
    assert line.arrivals == line.messages
    assert max(line.delays(RENEWED)) > 1.5
    assert not line.a.session.is_paced


@pytest.mark.slow
def test_a_burst_on_a_fast_line_arrives_whole_and_before_the_reply_that_follows_it():
    line = Line(rate=100 * RATE, round_trip=0.001)
    for _ in range(150):
        line.send(EVENT, 100_000)
    line.send(REPLY)
    line.run(1.0)
    assert line.arrivals == line.messages
    assert not line.refused


def test_many_small_events_pass_another_publishers_burst():
    line = Line()
    line.send(EVENT, 3 * RATE)
    line.repeat(0.005, 1.5, QUIET_EVENT)
    line.run(1.8)
    assert line.arrivals == line.messages[1:]


def test_a_batch_is_withdrawn_once_all_of_its_calls_are_cancelled():
    line = Line()
    line.send(CALL, RATE // 4)
    for ids in ((2, 3), (4, 5), (6, 0)):
        line.send(replace(CALL, ids=ids, count=2))
    for number in (1, 2, 3, 4, 4, 6):
        _, effects = line.a.session.cancel(line.now, CALL.source, number)
        line._perform("A", effects, "cancel")
    line.run(1.0)
    assert line.arrivals == line.messages[2:]
    assert line.a.session.unacknowledged == 0


@pytest.mark.slow
def test_the_largest_request_delays_only_its_own_client():
    line = Line()
    other = replace(CALL, source="client-2@1")
    line.send(CALL, codec.MAX_BODY_BYTES - 4)
    line.run(1.0)
    for envelope in (CALL, other, RENEWAL):
        line.send(envelope)
    line.run(16.0)
    assert max(line.delays(other) + line.delays(RENEWAL)) < 0.2
    assert line.arrivals[-2:] == line.messages[:2]


@pytest.mark.slow
def test_a_renewal_is_accepted_after_users_have_filled_the_window():
    line = Line()
    for size in (1_000_000, 10_000, 0):
        line.refused.clear()
        while not line.refused:
            line.send(CALL, size)
    line.send(RENEWAL)
    line.run(0.5)
    assert [message.envelope for message in line.arrivals] == [RENEWAL]


@pytest.mark.slow
def test_large_replies_that_fill_the_window_leave_room_for_small_ones_and_for_quiet_publishers():
    line = Line()
    for size in (1_000_000, 5000):
        line.refused.clear()
        while not line.refused:
            line.send(TAPPED, size)
    line.send(QUIET_EVENT)
    for _ in range(3):
        line.send(REPLY, 3000)
    assert list(line.refused) == [TAPPED]


def test_calls_that_fill_the_line_leave_a_share_to_streams():
    line = Line()
    line.send(REPLY, 5 * RATE)
    line.send(TAPPED, RATE // 4)
    line.run(2.5)
    assert [message.envelope for message in line.arrivals] == [TAPPED]


def test_expired_calls_leave_the_backlog_but_one_way_requests_do_not():
    line = Line()
    for _ in range(2):
        line.send(replace(CALL, budget=1.0), 3 * RATE)
    line.send(replace(CALL, budget=0.1, ids=()))
    line.send(replace(CALL, budget=0.1, ids=(FIRST_RECEIPT_ID,)))
    line.run(2.0)
    assert line.arrivals == line.messages[2:]
    assert line.a.session.unacknowledged == 0


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_pieces_survive_broken_connections_and_little_is_sent_twice(seed):
    line = Line(seed)
    envelopes = (EVENT, CALL, TAPPED, RENEWAL, REPLY)

    def send_any():
        line.send(line.random.choice(envelopes), line.random.choice((0, 4092, 5000, 70_000, 600_000)))

    line.every(0.0, 0.1, line.now + 5, send_any)
    line.every(1.0, 2.0, line.now + 8, line.break_connection)
    line.run(25.0)
    assert len(line.arrivals) == len(line.messages)
    for envelope in (EVENT, CALL, TAPPED):
        arrived = [message for message in line.arrivals if message.envelope == envelope]
        assert arrived == [message for message in line.messages if message.envelope == envelope]
    assert 0 < line.a.counters.resent < 20 * line.a.counters.resumed
    assert not line.downs
