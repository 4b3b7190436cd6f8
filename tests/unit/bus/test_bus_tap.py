"""A tap's counters always balance: matched = fetched + dropped + waiting."""

from typing import Any

import pytest
from covey import errors
from covey.bus import codec
from covey.bus.capture import tap
from covey.bus.capture.record import CapturedMessage, TapCounters
from covey.bus.capture.tap import TapOptions, Taps
from covey.bus.messages import Envelope, Kind
from covey.bus.transport.compression import compress
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import asdict


def offer(taps: Taps, topic: str, times: int = 1, body: bytes = b"x", at: float = 0.0) -> None:
    for number in range(times):
        taps.offer(CapturedMessage(at, 1, "out", Envelope(Kind.REQUEST, (number,), "", "store", topic), "a@1", body))


def offer_batch(taps: Taps, values: list[object], **fields: Any) -> None:
    ids = tuple(range(1, len(values) + 1))
    envelope = Envelope(Kind.REQUEST, ids, "", "store", "store.get", len(values), **fields)
    taps.offer(
        CapturedMessage(
            0.0, 1, "out", envelope, "a@1", codec.join_items([codec.encode_item(value) for value in values])
        )
    )


def balanced(counters: TapCounters) -> bool:
    return counters.matched == counters.fetched + counters.dropped + counters.waiting


async def test_only_matches_are_buffered_and_everything_is_counted() -> None:
    taps = Taps()
    number = taps.attach(TapOptions(filter='topic =~ "reg*" && size > 0'), 0.0)
    offer(taps, "registry.get", 3)
    offer(taps, "dcm.local", 2)
    offer(taps, "registry.get", 1, b"")
    records = await taps.get(number).take(2, 0.0, 0.0)
    assert [record.topic for record in records] == ["registry.get"] * 2
    assert records[0].body is None
    assert asdict(taps.detach(number)) == {
        "passed": 6,
        "matched": 3,
        "fetched": 2,
        "dropped": 0,
        "sampled_out": 0,
        "past": 0,
        "waiting": 1,
    }


async def test_a_request_that_is_forwarded_for_a_user_has_its_methods_topic() -> None:
    taps = Taps()
    number = taps.attach(TapOptions(filter='topic == "registry.get"'), 0.0)
    offer(taps, "registry.get.user")
    assert [record.topic for record in await taps.get(number).take(2, 0.0, 0.0)] == ["registry.get"]


async def test_a_slow_reader_causes_drops_only_in_its_own_tap(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tap, "DEFAULT_BUFFER_RECORDS", 10)
    taps = Taps()
    slow, quick = taps.attach(TapOptions(payload=True), 0.0), taps.attach(TapOptions(payload=True), 0.0)
    for second in range(5):
        offer(taps, "x", 7, at=second)
        await taps.get(quick).take(1000, 0.0, 0.0)
    assert asdict(taps.get(slow).counters()) == {
        "passed": 35,
        "matched": 35,
        "fetched": 0,
        "dropped": 25,
        "sampled_out": 0,
        "past": 0,
        "waiting": 10,
    }
    assert taps.get(quick).counters().dropped == 0
    assert all(balanced(taps.get(number).counters()) for number in (slow, quick))


def test_the_ring_is_bounded_in_bytes_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tap, "DEFAULT_BUFFER_BYTES", 100)
    taps = Taps()
    number = taps.attach(TapOptions(payload=True), 0.0)
    offer(taps, "x", 3, b"y" * 40)
    assert taps.get(number).counters().dropped == 1


def test_a_tap_is_removed_when_its_lease_expires() -> None:
    taps = Taps()
    number = taps.attach(TapOptions(), 0.0)
    taps.sweep(tap.DEFAULT_LEASE_SECONDS + 0.1)
    assert not taps
    with pytest.raises(errors.NotFound, match=f"no tap {number}"):
        taps.get(number)


@pytest.mark.parametrize(
    "filter", ['topc == "x"', 'topic < "x"', "size =~ 3", 'size > "big"', 'kind == "requst"', "size >"]
)
def test_an_invalid_filter_is_refused(filter: str) -> None:
    with pytest.raises(errors.BadExpression):
        Taps().attach(TapOptions(filter=filter), 0.0)


def test_the_number_of_taps_is_bounded() -> None:
    taps = Taps()
    for _ in range(tap.MAX_TAPS):
        taps.attach(TapOptions(), 0.0)
    with pytest.raises(errors.Overloaded):
        taps.attach(TapOptions(), 0.0)


def test_one_fetch_is_bounded_in_bytes_but_never_empty(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tap, "MAX_FETCH_BYTES", 100)
    taps = Taps()
    number = taps.attach(TapOptions(payload=True), 0.0)
    offer(taps, "x", 3, b"y" * 60)
    attached = taps.get(number)
    assert [len(attached.take_now(1000)) for _ in range(4)] == [1, 1, 1, 0]
    assert balanced(attached.counters())


def test_an_oversized_body_is_reported_by_size_only(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tap, "MAX_SHOWN_BODY_BYTES", 100)
    taps = Taps()
    number = taps.attach(TapOptions(payload=True), 0.0)
    offer(taps, "a.b", body=codec.encode_item("x" * 90))
    offer(taps, "a.b", body=codec.encode_item("x" * 100))
    assert [(record.size, record.body is None) for record in taps.get(number).take_now(10)] == [
        (92, False),
        (102, True),
    ]


@pytest.mark.parametrize("payload", [True, False])
def test_payload_topics_may_be_patterns(payload: bool) -> None:
    taps = Taps()
    number = taps.attach(TapOptions(payload=payload, payload_topics=frozenset({"a.*.run", "b[1]"})), 0.0)
    for topic in ("a.x.run", "b[1]", "a.x.read", "b1"):
        offer(taps, topic)
    assert [record.body is not None for record in taps.get(number).take_now(10)] == [payload, payload, False, False]


def test_a_batch_is_shown_item_by_item() -> None:
    taps = Taps()
    number = taps.attach(TapOptions(payload=True), 0.0)
    offer_batch(taps, ["one", {"two": 2}, 3])
    records = taps.get(number).take_now(10)
    assert [(record.id, codec.decode_body(record.body), record.cause) for record in records] == [
        (1, "one", "a@1#1"),
        (2, {"two": 2}, "a@1#2"),
        (3, 3, "a@1#3"),
    ]
    assert [record.size for record in records] == [len(record.body) for record in records]
    assert taps.get(number).counters().passed == 3


def test_items_are_matched_one_by_one() -> None:
    taps = Taps()
    number = taps.attach(TapOptions(filter='id > 1 && cause == "s"'), 0.0)
    offer_batch(taps, ["x"] * 4, causes=("s", "s", "t", "s"))
    counters = taps.detach(number)
    assert (counters.passed, counters.matched, counters.waiting) == (4, 2, 2)


def test_a_compressed_batch_is_split_into_records() -> None:
    taps = Taps()
    number = taps.attach(TapOptions(payload=True), 0.0)
    body, compressed = compress(codec.join_items([codec.encode_item("x" * 5000), codec.encode_item("y")]))
    envelope = Envelope(Kind.REPLY, (4, 5), "", "a@1", "store.get", 2, compressed=compressed)
    taps.offer(CapturedMessage(0.0, 1, "in", envelope, "store@2", body))
    first, second = taps.get(number).take_now(10)
    assert [codec.decode_body(record.body, record.compressed) for record in (first, second)] == ["x" * 5000, "y"]
    assert second.cause == "a@1#5"


def test_a_message_that_cannot_match_is_not_decoded(monkeypatch: pytest.MonkeyPatch) -> None:
    def never(*_: object) -> None:
        raise AssertionError("opened")

    monkeypatch.setattr(codec, "split_items", never)
    taps = Taps()
    conditions = [
        ("kind", "reply"),
        ("topic", "other"),
        ("source", "b@1"),
        ("destination", "shop"),
        ("direction", "in"),
    ]
    numbers = [
        taps.attach(TapOptions(filter=f'{field} == "{value}" && size > 0', payload=True), 0.0)
        for field, value in conditions
    ]
    for _ in range(3):
        offer_batch(taps, [1, 2, 3])
    for number in numbers:
        assert asdict(taps.detach(number)) == {
            "passed": 9,
            "matched": 0,
            "fetched": 0,
            "dropped": 0,
            "sampled_out": 0,
            "past": 0,
            "waiting": 0,
        }


def test_a_batch_is_not_decoded_before_it_is_fetched(monkeypatch: pytest.MonkeyPatch) -> None:
    opened = []
    split = codec.split_items
    monkeypatch.setattr(codec, "split_items", lambda body, count: opened.append(count) or split(body, count))
    monkeypatch.setattr(tap, "DEFAULT_BUFFER_RECORDS", 10)
    taps = Taps()
    attached = taps.get(taps.attach(TapOptions(filter='topic =~ "store.*"', payload=True), 0.0))
    for _ in range(5):
        offer_batch(taps, ["a", "b", "c", "d"])
    assert opened == []
    assert (attached.counters().waiting, attached.counters().dropped) == (8, 12)
    assert [record.id for record in attached.take_now(3)] == [1, 2, 3]
    assert opened == [4]
    offer_batch(taps, ["e", "f"])
    assert [(record.id, record.lost) for record in attached.take_now(10)] == [
        (4, 0), (1, 0), (2, 0), (3, 0), (4, 0), (1, 12), (2, 0)
    ]  # fmt: skip
    assert balanced(attached.counters())


def test_a_tap_without_bodies_drops_nothing_for_their_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tap, "DEFAULT_BUFFER_BYTES", 100)
    taps = Taps()
    attached = taps.get(taps.attach(TapOptions(), 0.0))
    offer(taps, "x", 4, b"y" * 40)
    offer_batch(taps, ["z" * 40] * 3)
    assert [record.size for record in attached.take_now(10)] == [40] * 4 + [42] * 3
    assert attached.counters().dropped == 0


@pytest.mark.parametrize("count", [0, -1, 3, 10**9])
def test_a_batch_with_a_wrong_count_is_shown_as_one_record(count: int) -> None:
    taps = Taps()
    number = taps.attach(TapOptions(payload=True), 0.0)
    taps.offer(CapturedMessage(0.0, 1, "out", Envelope(Kind.EVENT, topic="x", count=count), "a@1", b"\x92\1\2"))
    (record,) = taps.get(number).take_now(10)
    assert record.body == b"\x92\1\2"
    assert taps.get(number).counters().matched == 1


def test_the_match_cache_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tap, "MAX_CACHED_MATCHES", 5)
    taps = Taps()
    number = taps.attach(TapOptions(filter='topic == "t3"'), 0.0)
    for name in range(20):
        offer(taps, f"t{name}")
    assert len(taps.get(number)._matcher._match_cache) <= 5
    assert taps.get(number).counters().matched == 1


def test_pairs_skip_the_one_way_requests_in_a_batch() -> None:
    taps = Taps()
    attached = taps.get(taps.attach(TapOptions(pairs=True), 0.0))
    items = codec.join_items([codec.encode_item(number) for number in range(3)])
    taps.offer(
        CapturedMessage(0.0, 1, "out", Envelope(Kind.REQUEST, (0, 7, 0), "", "store", "store.get", 3), "a@1", items)
    )
    assert [record.id for record in attached.take_now(10)] == [7]
    assert attached.counters().matched == 1


@pytest.mark.slow
@given(
    st.lists(
        st.tuples(st.sampled_from(["a.x", "b.x"]), st.lists(st.binary(max_size=30), min_size=1, max_size=5))
        | st.integers(0, 5),
        max_size=40,
    ),
    st.sampled_from(['topic =~ "a.*"', "size > 10", "id != 2 || size > 20", '!(kind == "event")']),
)
def test_the_counters_always_balance(steps: list[Any], filter: str) -> None:
    taps = Taps()
    number = taps.attach(TapOptions(filter=filter, payload=True), 0.0)
    attached = taps.get(number)
    passed = 0
    for step in steps:
        if isinstance(step, int):
            attached.take_now(step)
        else:
            topic, items = step
            passed += len(items)
            envelope = Envelope(Kind.REQUEST, tuple(range(len(items))), "", "s", topic, len(items))
            taps.offer(
                CapturedMessage(
                    0.0, 1, "out", envelope, "a@1", codec.join_items([codec.encode_item(item) for item in items])
                )
            )
        assert balanced(attached.counters())
        assert attached.counters().passed == passed


@pytest.mark.parametrize("bytes_per_second", [20_000, 250_000, 1_250_000])
async def test_a_remote_reader_gets_responses_that_fit_its_line(bytes_per_second: int) -> None:
    taps = Taps()
    number = taps.attach(TapOptions(payload=True), 0.0)
    taps.get(number).expect_remote_reader()
    offer(taps, "app.data", 2000, bytes(10_000))
    durations: list[float] = []
    for _ in range(8):
        records = await taps.get(number).take(1000, 0.0, sum(durations))
        durations.append(0.4 + len(records) * 10_000 / bytes_per_second)
    assert max(durations) < 4
    assert 0.8 < durations[-1] < 2
    taps.sweep(sum(durations) + 30)
    assert balanced(taps.detach(number))
