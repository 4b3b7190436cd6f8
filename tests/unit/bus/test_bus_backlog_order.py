"""On a congested link, events overtake each other only where no subscription and no publisher can tell."""

import random

import pytest
from covey.bus import codec
from covey.bus.messages import SUBSCRIBE, SUBSCRIBED, TALLY, Envelope, Kind, Subscribe, Tally, topic_matches
from covey.bus.peers.backlog import CONGESTED_SECONDS, Backlog
from covey.bus.peers.waiting import Waiting
from covey.errors import WrongCluster

PIECE_BYTES = 5000


def make_message(envelope: Envelope, body: bytes) -> Waiting:
    return Waiting.create(0.0, envelope.kind, [codec.encode_envelope(envelope), body], "")


def event(publisher: str, topic: str, size: int = 10) -> Waiting:
    return make_message(Envelope(Kind.EVENT, source=publisher, topic=topic), bytes(size))


def confirmation(pattern: str) -> Waiting:
    return make_message(Envelope(Kind.CONTROL, topic=SUBSCRIBED), codec.encode(Subscribe(pattern)))


def tally(pattern: str) -> Waiting:
    return make_message(Envelope(Kind.CONTROL, topic=TALLY), codec.encode([Tally(pattern, 0, 1, 1, 1)]))


def rejection(pattern: str) -> Waiting:
    return make_message(Envelope(Kind.ERROR, topic=SUBSCRIBE), codec.encode_error(WrongCluster("moved", topic=pattern)))


def transmit(messages: list[Waiting], patterns: list[str]) -> list[Waiting]:
    """Return the order of arrival on a link that becomes congested when half of the messages wait."""
    backlog = Backlog()
    backlog.event_order.subscriptions = {(0, pattern) for pattern in patterns}
    for message in messages:
        backlog.add(message)
        if backlog.messages >= len(messages) // 2:
            backlog.detect_congestion(CONGESTED_SECONDS)
    arrivals = []
    while backlog.messages:
        message = backlog.next_message()
        backlog.record_sent(message, min(message.remaining, PIECE_BYTES))
        if not message.remaining:
            arrivals.append(message)
    return arrivals


def test_another_subscription_and_its_events_pass_a_burst():
    burst = [event("camera", "app.frames", 10 * PIECE_BYTES), tally("app.frames")]
    others = [confirmation("app.door"), tally("app.door"), event("door", "app.door")]
    assert transmit(burst + others, ["app.frames", "app.door"]) == others + burst


@pytest.mark.parametrize("seed", range(10))
def test_each_subscription_and_each_publisher_keeps_its_order(seed):
    choices = random.Random(seed)
    topics = ["a.x", "a.y", "a.y.z", "b.x", "c"]
    patterns = choices.sample([*topics, "a.*", "a.y.*", "b.*", "*"], 4)
    publishers = list("pqrstu")
    sequences = {name: [] for name in patterns + publishers}
    messages = []
    for _ in range(60):
        name = choices.choice(list(sequences))
        if name in patterns:
            message = choices.choice([confirmation, tally, rejection])(name)
        else:
            message = event(name, choices.choice(topics), choices.choice([10, 4 * PIECE_BYTES]))
            for pattern in patterns:
                if topic_matches(pattern, message.envelope.topic):
                    sequences[pattern].append(message)
        sequences[name].append(message)
        messages.append(message)
    arrivals = transmit(messages, patterns)
    for sequence in sequences.values():
        assert [message for message in arrivals if message in sequence] == sequence
