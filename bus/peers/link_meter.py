"""Measures the load of the links to other nodes: round trip, loss, throughput, queueing delay and topics.

The kernel already counts each connection's bytes and packets, and each session knows its backlog. The meter only adds
up the bytes of each topic, and takes a *sample* of the kernel's counters every few seconds. All figures are computed
when somebody asks, from the difference between the present counters and a sample.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import NamedTuple

from covey.bus.counters import LinkLoad, TopicShare
from covey.bus.messages import Kind
from covey.bus.transport.descriptor import Descriptor, TcpStatistics
from covey.bus.transport.traffic import is_loopback

from .session import Session

SAMPLE_SECONDS = 5.0

MAX_SAMPLES = 12
"""Loss is measured since the oldest sample, because a few seconds have too few packets."""

MIN_RATE_SECONDS = 2.0
"""Throughput and topics are measured since the newest sample that is at least this old."""

MAX_TOPIC_COUNTERS = 5000
"""Links and topics that are counted between two samples. Further topics count for their service."""

MIN_TOPIC_SHARE = 0.05
"""Topics with a smaller share of a link are added up as `SERVICE.*`, which is left out if it is smaller too."""

CONGESTED_WAIT_SECONDS = 0.5
"""The queueing delay from which a link is reported as congested."""

LOSSY_SHARE = 0.005
LOSSY_PACKETS = 10
"""A link is reported as lossy if it has lost this share and this number of packets. A brief outage loses fewer."""

Topic = tuple[str, bool]
"""A topic, and whether its messages are events."""


class Connected(NamedTuple):
    """A session that has a connection. `key` is its owner's name for it."""

    key: Hashable
    session: Session
    descriptor: Descriptor


class _Sample(NamedTuple):
    """The kernel's counters at one time, and the bytes by session, direction, topic and kind until the next sample."""

    at: float
    statistics: dict[Descriptor, TcpStatistics]
    topic_bytes: dict[tuple[Hashable, str, str, Kind], int]


class LinkMeter:
    """The meter of the service `owner`. `list_connected` returns its sessions, each with the other node's number."""

    def __init__(self, owner: str, now: float, list_connected: Callable[[], Iterable[tuple[int, Connected]]]) -> None:
        self._owner = owner
        self._list_connected = list_connected
        self._samples = deque([_Sample(now, {}, {})], maxlen=MAX_SAMPLES)
        self._topic_bytes = self._samples[-1].topic_bytes

    def count(self, key: Hashable, direction: str, topic: str, kind: Kind, size: int) -> None:
        """Count a message that a session has accepted (`out`) or delivered (`in`)."""
        try:
            self._topic_bytes[key, direction, topic, kind] += size
        except KeyError:
            if len(self._topic_bytes) >= 2 * MAX_TOPIC_COUNTERS:
                topic = "*"
            elif len(self._topic_bytes) >= MAX_TOPIC_COUNTERS:
                topic = _service_pattern(topic)
            counter = (key, direction, topic, kind)
            self._topic_bytes[counter] = self._topic_bytes.get(counter, 0) + size

    def sweep(self, now: float) -> None:
        """Take a sample if one is due."""
        if now - self._samples[-1].at < SAMPLE_SECONDS:
            return
        if len(self._samples) > 1:
            self._samples[-2].topic_bytes.clear()  # No rate reaches back that far any more.
        statistics = {each.descriptor: each.descriptor.statistics() for _, each in self._list_connected()}
        self._topic_bytes = {}
        self._samples.append(_Sample(now, statistics, self._topic_bytes))

    def loads(self, now: float, own_number: int, peer: int = 0) -> list[LinkLoad]:
        """Return the load in each direction between this node and `peer` (0: each connected node)."""
        recent = list(self._samples)[-2:]
        if now - recent[-1].at >= MIN_RATE_SECONDS:
            recent = recent[-1:]
        by_node: dict[int, list[Connected]] = defaultdict(list)
        for node, connected in self._list_connected():
            if peer in (0, node):
                by_node[node].append(connected)
        topics = _sum_topics(recent, {each.key: node for node, sessions in by_node.items() for each in sessions})
        seconds = max(now - recent[0].at, MIN_RATE_SECONDS)
        loads = []
        for node, sessions in sorted(by_node.items()):
            gained = _gained_since(recent[0], sessions)
            outgoing = LinkLoad(self._owner, "out", own_number, node, round(gained.bytes_sent / seconds))
            incoming = LinkLoad(self._owner, "in", node, own_number, round(gained.bytes_received / seconds))
            outgoing.rtt_seconds = incoming.rtt_seconds = gained.rtt_seconds or None
            outgoing.topics = _largest_shares(topics[node, "out"] | _waiting_topics(sessions))
            incoming.topics = _largest_shares(topics[node, "in"])
            _add_loss(outgoing, _gained_since(self._samples[0], sessions))
            _add_queue(outgoing, sessions, now)
            if all(is_loopback(each.descriptor.host) for each in sessions):
                # There is no line to blame: a queue or a repeated packet only shows that the host is busy.
                outgoing.congested = outgoing.lossy = False
            loads += [outgoing, incoming]
        return loads


def _gained_since(sample: _Sample, sessions: Sequence[Connected]) -> TcpStatistics:
    """Return what the connections have counted together since a sample, with the round trip of the busiest."""
    total = TcpStatistics()
    most_bytes = -1
    for each in sessions:
        current = each.descriptor.statistics()
        earlier = sample.statistics.get(each.descriptor, TcpStatistics())
        bytes_sent = current.bytes_sent - earlier.bytes_sent
        total.bytes_sent += bytes_sent
        total.bytes_received += current.bytes_received - earlier.bytes_received
        total.packets_sent += current.packets_sent - earlier.packets_sent
        total.packets_lost += current.packets_lost - earlier.packets_lost
        if bytes_sent > most_bytes:
            most_bytes = bytes_sent
            total.rtt_seconds = current.rtt_seconds
    return total


def _add_loss(load: LinkLoad, gained: TcpStatistics) -> None:
    if gained.packets_sent <= 0:  # Nothing was sent, or the kernel's 32-bit counter has wrapped.
        return
    load.loss = round(max(gained.packets_lost, 0) / gained.packets_sent, 4)
    load.lossy = load.loss >= LOSSY_SHARE and gained.packets_lost >= LOSSY_PACKETS


def _add_queue(load: LinkLoad, sessions: Sequence[Connected], now: float) -> None:
    if not all(each.session.is_paced for each in sessions):
        return  # Without pacing, messages wait inside libzmq, which does not report them.
    load.queue_bytes = sum(each.session.backlog.bytes for each in sessions)
    load.queue_seconds = round(max(each.session.backlog.wait_seconds(now) for each in sessions), 3)
    load.congested = load.queue_seconds >= CONGESTED_WAIT_SECONDS


def _sum_topics(samples: Iterable[_Sample], nodes: dict[Hashable, int]) -> dict[tuple[int, str], Counter[Topic]]:
    """Return the bytes of each topic by node and direction. `nodes` has the node of each session."""
    topics: dict[tuple[int, str], Counter[Topic]] = defaultdict(Counter)
    for sample in samples:
        for (key, direction, topic, kind), size in sample.topic_bytes.items():
            if key in nodes:
                topics[nodes[key], direction][topic, kind is Kind.EVENT] += size
    return topics


def _waiting_topics(sessions: Iterable[Connected]) -> Counter[Topic]:
    """Return the bytes in the backlogs. A large message fills a slow line long after it was counted."""
    sizes: Counter[Topic] = Counter()
    for each in sessions:
        for message in each.session.backlog:
            sizes[message.envelope.topic, message.envelope.kind is Kind.EVENT] += message.remaining
    return sizes


def _largest_shares(sizes: Counter[Topic]) -> list[TopicShare]:
    total = sizes.total()
    merged: Counter[Topic] = Counter()
    for (topic, is_event), size in sizes.items():
        if topic and size >= MIN_TOPIC_SHARE * total:
            merged[topic, is_event] += size
        else:
            merged[_service_pattern(topic), is_event] += size
    return [
        TopicShare(topic, is_event, round(size / total, 2))
        for (topic, is_event), size in merged.most_common()
        if size >= MIN_TOPIC_SHARE * total
    ]


def _service_pattern(topic: str) -> str:
    service, dot, _ = topic.partition(".")
    return f"{service}.*" if dot else "*"
