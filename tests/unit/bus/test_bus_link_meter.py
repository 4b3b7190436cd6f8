"""The meter derives the load of a link from the kernel's counters, the session's backlog and the counted topics."""

from dataclasses import replace

import pytest
from covey.bus import codec
from covey.bus.counters import Counters, LinkLoad, TopicShare
from covey.bus.messages import Envelope, Kind
from covey.bus.peers.link_meter import MAX_TOPIC_COUNTERS, Connected, LinkMeter
from covey.bus.peers.session import Session
from covey.bus.peers.waiting import Waiting
from covey.bus.transport.descriptor import TcpStatistics


class Link:
    """A metered session from node 1 to node 2. It also stands in for the kernel."""

    def __init__(self, host: str = "10.0.0.2") -> None:
        self.host = host
        self.now = 0
        self.kernel = TcpStatistics(rtt_seconds=0.08)
        self.session = Session(1, 2, 0.0, Counters())
        self.meter = LinkMeter("bus", 0.0, lambda: [(2, Connected(2, self.session, self))])

    def statistics(self) -> TcpStatistics:
        return replace(self.kernel)

    def run(self, seconds: int, packets: int = 0, lost: int = 0, topic: str = "a.b") -> LinkLoad:
        """Send that many packets of 1,000 bytes each second, and return the outgoing load."""
        for _ in range(seconds):
            self.now += 1
            self.kernel.bytes_sent += 1000 * packets
            self.kernel.packets_sent += packets
            self.kernel.packets_lost += lost
            if packets:
                self.meter.count(2, "out", topic, Kind.EVENT, 1000 * packets)
            self.meter.sweep(self.now)
        return self.meter.loads(self.now, 1)[0]

    def queue_reply(self) -> None:
        frames = [codec.encode_envelope(Envelope(Kind.REPLY, topic="files.get")), bytes(100_000)]
        self.session.backlog.add(Waiting.create(self.now, Kind.REPLY, frames, "files"))


@pytest.mark.parametrize("seconds", range(7, 13))
def test_throughput_and_topics_cover_only_the_last_seconds(seconds: int) -> None:
    link = Link()
    link.run(20, packets=900, topic="old.topic")
    load = link.run(seconds, packets=100, topic="new.topic")
    assert load.bytes_per_second == 100_000
    assert load.topics == [TopicShare("new.topic", True, 1.0)]


def test_loss_needs_enough_packets_and_is_forgotten_after_a_minute() -> None:
    link = Link()
    assert link.run(1).loss is None
    assert not link.run(3, packets=100, lost=1).lossy
    load = link.run(30, packets=100, lost=1)
    assert (load.loss, load.lossy) == (0.01, True)
    assert link.run(60, packets=100).loss == 0


def test_a_waiting_message_gives_the_delay_and_the_topic() -> None:
    link = Link()
    link.queue_reply()
    assert link.run(0).congested is False
    load = link.run(20)
    assert (load.congested, load.queue_seconds) == (True, 20)
    assert load.topics == [TopicShare("files.get", False, 1.0)]


def test_a_busy_loopback_link_has_figures_but_no_fault() -> None:
    link = Link("127.1.0.2")
    link.queue_reply()
    load = link.run(20, packets=100, lost=5)
    assert (load.queue_seconds, load.congested, load.lossy) == (20, False, False)


def test_the_queue_of_an_unpaced_session_is_unknown() -> None:
    link = Link()
    link.session.is_paced = False
    load = link.run(5, packets=100)
    assert (load.queue_bytes, load.queue_seconds, load.congested) == (None, None, None)


def test_many_small_topics_are_shown_as_their_service() -> None:
    link = Link()
    for number in range(3 * MAX_TOPIC_COUNTERS):
        link.meter.count(2, "out", f"sensor.{number}", Kind.EVENT, 100)
    assert link.run(1).topics == [TopicShare("sensor.*", True, 1.0)]
