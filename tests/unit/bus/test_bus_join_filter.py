"""What the join port lets through, and that each response reaches only its own caller."""

import msgspec
import pytest
from covey.bus.messages import HELLO, Envelope, Kind, Role
from covey.bus.peers.join_filter import MAX_CALLERS, MAX_ITEMS, MAX_TEXT_LENGTH, JoinFilter
from covey.bus.transport.trust import RateLimit
from hypothesis import given
from hypothesis import strategies as st

KEY = "a" * 64
REQUEST = Envelope(
    Kind.REQUEST,
    (7,),
    "dcm@3",
    f"dcm@127.1.0.1:7401#{KEY}",
    "dcm.define_message",
    cluster="c1",
    role=Role.COMPONENT,
    uid=0,
    budget=3.0,
    causes=("story",),
    key="forged",
)


def make_filter() -> JoinFilter:
    return JoinFilter({"dcm.define_message", "dcm.verdict"}, RateLimit(rate=5.0, burst=10.0))


def filter_request(
    join_filter: JoinFilter, envelope: Envelope, connection: bytes = b"\0one", now: float = 0.0
) -> Envelope | str:
    return join_filter.filter_request(now, connection, KEY, "10.0.0.1", envelope)


def test_a_request_is_forwarded_anonymously_with_the_authenticated_key() -> None:
    filtered = filter_request(make_filter(), REQUEST)
    assert isinstance(filtered, Envelope)
    assert (filtered.source, filtered.role, filtered.uid, filtered.key) == ("join-1@0", Role.LOOK, -1, KEY)
    assert (filtered.ids, filtered.topic, filtered.causes, filtered.budget) == (
        REQUEST.ids,
        REQUEST.topic,
        REQUEST.causes,
        REQUEST.budget,
    )


@pytest.mark.parametrize(
    "change",
    [
        {"topic": "dcm.node_undefine"},
        {"topic": "dcm.define_message.more"},
        {"topic": ""},
        {"topic": "registry.get", "destination": "registry"},
        {"destination": "registry"},
        {"destination": "dc"},
        {"destination": "dcm@2"},
        {"destination": "dcm@nowhere"},
        {"destination": ""},
        {"kind": Kind.REPLY},
        {"kind": Kind.ERROR},
        {"kind": Kind.EVENT},
        {"kind": Kind.CONTROL, "topic": HELLO},
        {"kind": Kind.CONTROL},
        {"count": MAX_ITEMS + 1, "ids": tuple(range(MAX_ITEMS + 1))},
        {"count": 0, "ids": ()},
        {"count": -1},
        {"count": 2},
        {"ids": ()},
        {"ids": (7, 8)},
        {"compressed": True},
        {"source": "x" * (MAX_TEXT_LENGTH + 1)},
        {"cluster": "x" * (MAX_TEXT_LENGTH + 1)},
        {"causes": ("x" * (MAX_TEXT_LENGTH + 1),)},
        {"request_ids": ("x" * (MAX_TEXT_LENGTH + 1),)},
    ],
    ids=str,
)
def test_any_other_message_is_refused(change: dict[str, object]) -> None:
    assert filter_request(make_filter(), msgspec.structs.replace(REQUEST, **change)) == "join_topic"


def test_without_topics_everything_is_refused() -> None:
    assert filter_request(JoinFilter(()), REQUEST) == "join_topic"


@pytest.mark.parametrize("where", ["", "@0", "@127.1.0.1:7401", f"@[::1]:7401#{KEY}"])
def test_the_address_in_the_destination_is_ignored(where: str) -> None:
    assert isinstance(
        filter_request(make_filter(), msgspec.structs.replace(REQUEST, destination=f"dcm{where}")), Envelope
    )


def test_a_response_returns_to_its_caller_under_its_own_name() -> None:
    join_filter = make_filter()
    callers = [
        (b"\0one", "dcm@3"),
        (b"\0two", "dcm@3"),
        (b"\0one", "dcm@4"),
    ]
    names = []
    for connection, source in callers:
        filtered = filter_request(join_filter, msgspec.structs.replace(REQUEST, source=source), connection)
        assert isinstance(filtered, Envelope)
        names.append(filtered.source)
    assert len(set(names)) == 3
    again = filter_request(join_filter, REQUEST, b"\0one")
    assert isinstance(again, Envelope)
    assert again.source == names[0]
    for name, (connection, source) in zip(names, callers, strict=True):
        response = Envelope(Kind.REPLY, (7,), "dcm@1", name, REQUEST.topic)
        assert join_filter.route_reply(response) == (connection, msgspec.structs.replace(response, destination=source))


UNKNOWN_CALLERS = ["join-2@0", "join-0@0", "join-@0", "join-x@0", "dcm@3", "", "join-٣@0", f"join-{'9' * 5000}@0"]


@pytest.mark.parametrize("name", UNKNOWN_CALLERS)
def test_a_response_to_an_unknown_caller_is_dropped(name: str) -> None:
    join_filter = make_filter()
    filter_request(join_filter, REQUEST)
    assert join_filter.route_reply(Envelope(Kind.REPLY, (7,), "dcm@1", name, REQUEST.topic)) is None


def test_the_rate_counts_handshakes_and_messages_of_one_address() -> None:
    join_filter = make_filter()
    assert [join_filter.check_handshake(0.0, "10.0.0.1") for _ in range(5)] == [""] * 5
    assert [isinstance(filter_request(join_filter, REQUEST), Envelope) for _ in range(6)] == [True] * 5 + [False]
    assert filter_request(join_filter, REQUEST) == "join_rate"
    assert join_filter.check_handshake(0.0, "10.0.0.1") == "join_rate"
    assert join_filter.check_handshake(0.0, "10.0.0.2") == ""
    assert isinstance(filter_request(join_filter, REQUEST, now=0.3), Envelope)


def test_each_request_of_a_batch_counts() -> None:
    join_filter = make_filter()
    batch = msgspec.structs.replace(REQUEST, ids=(1, 2, 3, 4), count=4)
    assert [isinstance(filter_request(join_filter, batch), Envelope) for _ in range(3)] == [True, True, False]
    assert isinstance(filter_request(join_filter, REQUEST), Envelope)


def test_a_request_refused_for_its_topic_counts_towards_the_rate() -> None:
    join_filter = make_filter()
    wrong = msgspec.structs.replace(REQUEST, topic="registry.put")
    assert [filter_request(join_filter, wrong) for _ in range(10)] == ["join_topic"] * 10
    assert filter_request(join_filter, REQUEST) == "join_rate"


def test_idle_callers_are_evicted_first_and_numbers_are_not_reused() -> None:
    join_filter = JoinFilter({"dcm.define_message"}, RateLimit(1e9, 1e9))
    busy = filter_request(join_filter, REQUEST, b"\0busy")
    assert isinstance(busy, Envelope)
    seen = {busy.source}
    for number in range(2 * MAX_CALLERS):
        filtered = filter_request(join_filter, REQUEST, b"\0%d" % number)
        assert isinstance(filtered, Envelope)
        assert filtered.source not in seen
        seen.add(filtered.source)
        assert filter_request(join_filter, REQUEST, b"\0busy") == busy
        assert join_filter.caller_count <= MAX_CALLERS
    assert join_filter.route_reply(Envelope(Kind.REPLY, (7,), "dcm@1", "join-2@0", REQUEST.topic)) is None
    assert join_filter.route_reply(Envelope(Kind.REPLY, (7,), "dcm@1", busy.source, REQUEST.topic)) is not None


envelopes = st.builds(
    Envelope,
    st.sampled_from(Kind),
    st.lists(st.integers(0, 2**63), max_size=3).map(tuple),
    st.text(max_size=300),
    st.text(max_size=30) | st.sampled_from(["dcm", "dcm@0", "dcm@1", "dcm@1.2.3.4:5"]),
    st.text(max_size=30) | st.sampled_from(["dcm.define_message", "dcm.local"]),
    st.integers(-1, 200),
    st.text(max_size=300),
    st.integers(-5, 99),
    key=st.text(max_size=70),
)


@pytest.mark.slow
@given(envelopes)
def test_any_envelope_is_anonymized_or_refused(envelope: Envelope) -> None:
    filtered = filter_request(make_filter(), envelope)
    if isinstance(filtered, Envelope):
        assert (filtered.source, filtered.role, filtered.uid, filtered.key) == ("join-1@0", Role.LOOK, -1, KEY)
        assert filtered.topic in ("dcm.define_message", "dcm.verdict")
        assert filtered.count == len(filtered.ids) <= MAX_ITEMS
    else:
        assert filtered == "join_topic"
