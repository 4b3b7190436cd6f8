"""The outbox combines one loop iteration's items for a destination into one message, in order and without loss."""

import asyncio
from typing import Any

import pytest
from covey import errors
from covey.bus import codec
from covey.bus.messages import Envelope, Kind
from covey.bus.rpc.calls.batching import IDLE_AFTER_SINGLES, MAX_ENVELOPE_TEXT_BYTES, Outbox
from covey.bus.rpc.client import Client
from covey.bus.rpc.events.room import EventRoom


class FakeConnection:
    """Records the messages that are sent."""

    def __init__(self) -> None:
        self.sent: list[tuple[Envelope, list[Any]]] = []
        self.full = False
        self.has_room_for_events = True
        self.draining = False

    def put(self, envelope_frame: bytes, body: bytes) -> None:
        envelope = codec.decode_envelope(envelope_frame)
        items = [codec.decode_body(bytes(item)) for item in codec.split_items(body, envelope.count)]
        self.sent.append((envelope, items))


@pytest.fixture
def connection() -> FakeConnection:
    return FakeConnection()


@pytest.fixture
async def outbox(connection: FakeConnection) -> Outbox:
    return Outbox(connection, {})  # type: ignore[arg-type]


def encode(value: Any) -> bytes:
    return codec.encode_item(value)


async def run_loop_once() -> None:
    await asyncio.sleep(0)


async def test_requests_to_one_destination_in_one_iteration_form_one_message(
    outbox: Outbox, connection: FakeConnection
) -> None:
    for number in (1, 2, 3):
        outbox.add(Kind.REQUEST, "store", "store.get", encode(number), number, timeout=10.0)
        outbox.add(Kind.REQUEST, "store@2", "store.get", encode(-number), 10 + number, timeout=10.0)
    assert not connection.sent
    await run_loop_once()
    assert [(envelope.destination, envelope.ids, items) for envelope, items in connection.sent] == [
        ("store", (1, 2, 3), [1, 2, 3]),
        ("store@2", (11, 12, 13), [-1, -2, -3]),
    ]
    assert all(
        envelope.count == 3 and envelope.budget == 10.0 and not envelope.causes for envelope, _ in connection.sent
    )


async def test_different_requests_to_one_destination_form_one_ordered_mixed_batch(
    outbox: Outbox, connection: FakeConnection
) -> None:
    variants = [
        (Kind.REQUEST, topic, cluster, timeout)
        for topic, timeout, cluster in [
            ("s.a", 1.0, ""),
            ("s.b", 1.0, ""),
            ("s.a", 1.0, ""),
            ("s.a", 2.0, ""),
            ("s.a", 2.0, "c"),
            ("s.a", 2.0, "c"),
        ]
    ]
    for number, (kind, topic, cluster, timeout) in enumerate(variants, 1):
        outbox.add(kind, "s", topic, encode(number), number, "why" * (number == 3), timeout=timeout, cluster=cluster)
    outbox.add(Kind.REQUEST, "s", "s.a", encode(7), 0, timeout=2.0, cluster="c")  # This one is a one-way request.
    await run_loop_once()
    ((envelope, items),) = connection.sent
    assert (envelope.topic, envelope.budget, envelope.count, items) == ("s.*", 2.0, 7, [1, 2, 3, 4, 5, 6, 7])
    assert [envelope.abouts[index] for index in envelope.which] == [*variants, variants[-1]]
    assert envelope.ids == (1, 2, 3, 4, 5, 6, 0) and codec.is_valid_envelope(envelope)
    singles = list(codec.split_message(envelope, codec.join_items([encode(number) for number in items])))
    assert [(single.kind, single.topic, single.cluster, single.budget) for single, _ in singles] == [
        *variants,
        variants[-1],
    ]
    assert [single.ids for single, _ in singles] == [(1,), (2,), (3,), (4,), (5,), (6,), ()]
    assert [single.causes for single, _ in singles] == [("",), ("",), ("why",), ("",), ("",), ("",), ("",)]


async def test_replies_and_errors_to_one_caller_form_one_message(outbox: Outbox, connection: FakeConnection) -> None:
    outbox.add(Kind.REPLY, "asker@1", "s.get", encode("yes"), 1)
    outbox.add(Kind.ERROR, "asker@1", "s.put", encode("no"), 2)
    outbox.add(Kind.REPLY, "asker@1", "s.get", encode("yes"), 3)
    outbox.add(Kind.REQUEST, "asker@1", "s.get", encode("and you?"), 4)
    await run_loop_once()
    (responses, _), (request, _) = connection.sent
    assert (responses.kind, responses.ids, request.ids) == (Kind.ERROR, (1, 2, 3), (4,)), (
        "an older client must not mistake the error for a result"
    )
    assert [responses.abouts[index][0] for index in responses.which] == [Kind.REPLY, Kind.ERROR, Kind.REPLY]


async def test_bulk_requests_are_not_mixed_with_others(outbox: Outbox, connection: FakeConnection) -> None:
    for number, topic in enumerate(("s.get", "s.backup_part", "s.backup_part", "s.get", "s.get"), 1):
        outbox.add(Kind.REQUEST, "s", topic, encode(0), number)
    await run_loop_once()
    assert [(envelope.topic, envelope.ids) for envelope, _ in connection.sent] == [
        ("s.get", (1,)),
        ("s.backup_part", (2, 3)),
        ("s.get", (4, 5)),
    ]


async def test_a_full_batch_is_sent_at_once(outbox: Outbox, connection: FakeConnection) -> None:
    for number in range(1, codec.MAX_BATCH_ITEMS + 2):
        outbox.add(Kind.EVENT, "", "app.x", encode(number))
    assert [(envelope.sequence, envelope.count) for envelope, _ in connection.sent] == [(1, codec.MAX_BATCH_ITEMS)]
    await run_loop_once()
    assert [(envelope.sequence, envelope.count) for envelope, _ in connection.sent][1:] == [
        (codec.MAX_BATCH_ITEMS + 1, 1)
    ]
    connection.sent.clear()
    half = bytes(codec.MAX_BATCH_BYTES // 2 + 1)
    for _ in range(3):
        outbox.add(Kind.EVENT, "", "app.y", encode(half))
    await run_loop_once()
    assert [envelope.sequence for envelope, _ in connection.sent] == [1, 2, 3]


async def test_trace_ids_and_request_ids_are_shared_or_per_item(outbox: Outbox, connection: FakeConnection) -> None:
    for number in (1, 2):
        outbox.add(Kind.REQUEST, "a", "a.a", encode(0), number, cause="story")
    for number in (3, 4):
        outbox.add(Kind.REQUEST, "b", "b.b", encode(0), number, cause=f"story-{number}")
    outbox.add(Kind.REQUEST, "b", "b.b", encode(0), 5)  # This one starts its own trace.
    for number, name in ((6, ""), (7, "seven"), (8, "")):
        outbox.add(Kind.REQUEST, "c", "c.c", encode(0), number, request_id=name)
    await run_loop_once()
    summaries = [(envelope.ids, envelope.causes, envelope.request_ids) for envelope, _ in connection.sent]
    assert summaries == [
        ((1, 2), ("story",), ()),
        ((3, 4, 5), ("story-3", "story-4", ""), ()),
        ((6, 7, 8), (), ("", "seven", "")),
    ]


async def test_names_that_do_not_fit_an_envelope_raise_in_the_sender(
    outbox: Outbox, connection: FakeConnection
) -> None:
    for destination, topic, cause in (
        ("x" * MAX_ENVELOPE_TEXT_BYTES, "x.y", ""),
        ("x", "x.y", "c" * (MAX_ENVELOPE_TEXT_BYTES + 1)),
    ):
        with pytest.raises(errors.TooLarge):
            outbox.add(Kind.REQUEST, destination, topic, encode(0), 1, cause=cause)
    for destination, cause in (("\udcff", ""), ("x", "\udcff")):
        with pytest.raises(errors.UsageError, match="Unicode"):
            outbox.add(Kind.REQUEST, destination, "x.y", encode(0), 1, cause=cause)
    outbox.add(Kind.REQUEST, "x", "x.y", encode(0), 2)
    await run_loop_once()
    assert [envelope.ids for envelope, _ in connection.sent] == [(2,)]


async def test_long_trace_ids_split_the_batch(outbox: Outbox, connection: FakeConnection) -> None:
    for number in range(1, 51):
        outbox.add(Kind.REQUEST, "s", "s.a", encode(0), number, cause=f"{number}-" + "c" * 2000)
    await run_loop_once()
    assert sum(len(envelope.ids) for envelope, _ in connection.sent) == 50


async def test_a_full_connection_rejects_events_but_accepts_responses(
    outbox: Outbox, connection: FakeConnection
) -> None:
    connection.full = True
    with pytest.raises(errors.Overloaded):
        outbox.add(Kind.EVENT, "", "app.x", encode(1))
    outbox.add(Kind.REPLY, "asker@1", "s.get", encode("answer"), 5)
    await run_loop_once()
    assert [items for _, items in connection.sent] == [["answer"]]


async def test_discarded_events_leave_a_sequence_gap(outbox: Outbox, connection: FakeConnection) -> None:
    outbox.add(Kind.EVENT, "", "app.x", encode("old"))
    outbox.discard()
    outbox.add(Kind.EVENT, "", "app.x", encode("new"))
    await run_loop_once()
    assert [(envelope.sequence, items) for envelope, items in connection.sent] == [(2, ["new"])], (
        "subscribers see the gap"
    )


async def test_a_control_message_follows_earlier_items(outbox: Outbox, connection: FakeConnection) -> None:
    outbox.add(Kind.EVENT, "", "app.x", encode(1))
    outbox.add_control("subscribe", encode({}))
    outbox.add(Kind.EVENT, "", "app.x", encode(2))
    await run_loop_once()
    assert [(envelope.kind, envelope.count) for envelope, _ in connection.sent] == [(Kind.EVENT, 2), (Kind.CONTROL, 1)]


async def test_a_response_with_an_oversized_topic_is_dropped_alone(outbox: Outbox, connection: FakeConnection) -> None:
    outbox.add(Kind.ERROR, "asker@1", "x" * 20_000, encode(0), 1)
    outbox.add(Kind.REPLY, "other@1", "s.get", encode(1), 2)
    await run_loop_once()
    assert [envelope.destination for envelope, _ in connection.sent] == ["other@1"]


async def test_the_fast_path_of_publish_keeps_order_trace_ids_and_limits(
    outbox: Outbox, connection: FakeConnection
) -> None:
    client = Client("")
    client._outbox = outbox
    client._event_room = EventRoom(outbox)
    for number in range(1, 251):
        await client.publish("app.x", number)
    await client.publish("app.y", "other")
    outbox.add(Kind.EVENT, "", "app.x", encode("caused"), cause="story")
    await client.publish("app.x", "plain")
    await client.publish("app.x", "z" * codec.MAX_BATCH_BYTES)
    await client.publish("app.x", "last")
    await run_loop_once()
    sizes = [(envelope.topic, envelope.count, envelope.sequence) for envelope, _ in connection.sent]
    assert sizes == [
        ("app.x", 100, 1),
        ("app.x", 100, 101),
        ("app.x", 50, 201),
        ("app.y", 1, 1),
        ("app.x", 2, 251),
        ("app.x", 1, 253),
        ("app.x", 1, 254),
    ]
    assert connection.sent[4][0].causes == ("story", "")
    assert [value for envelope, items in connection.sent[:5] for value in items] == [
        *range(1, 251),
        "other",
        "caused",
        "plain",
    ]


async def test_an_idle_outbox_sends_the_first_request_at_once_and_a_busy_one_batches_all(
    outbox: Outbox, connection: FakeConnection
) -> None:
    async def send(count: int) -> tuple[int, list[list[int]]]:
        """Return the number of messages that were sent without waiting, and the items of all."""
        connection.sent.clear()
        for number in range(1, count + 1):
            outbox.add(Kind.REQUEST, "s", "s.get", encode(number), number)
        sent_at_once = len(connection.sent)
        await run_loop_once()
        outbox.flush()  # The responses have arrived.
        return sent_at_once, [items for _, items in connection.sent]

    outbox.flush()
    assert [await send(count) for count in (1, 1, 3, 3, *[1] * IDLE_AFTER_SINGLES, 1)] == [
        (1, [[1]]),
        (1, [[1]]),
        (1, [[1], [2, 3]]),
        (0, [[1, 2, 3]]),
        *[(0, [[1]])] * IDLE_AFTER_SINGLES,
        (1, [[1]]),
    ]


@pytest.mark.parametrize(
    "arguments",
    [
        (Kind.REQUEST, "s@2", "s.get", encode(1), 7, "why", "request-1", "c1", 2.5),
        (Kind.REQUEST, "s", "s.note", encode(1)),
        (Kind.REPLY, "asker@1", "s.get", encode(1), 7, "why"),
        (Kind.REPLY, "asker@1", "s.get", encode(1), 7, "x" * codec.MAX_ENVELOPE_BYTES),
        (Kind.ERROR, "", "s.note", encode(1)),
    ],
)
async def test_an_item_is_the_same_message_whether_it_is_sent_at_once_or_at_the_flush(
    outbox: Outbox, connection: FakeConnection, arguments: tuple[Any, ...]
) -> None:
    for _ in range(2):  # The first flush makes the outbox idle.
        outbox.add(*arguments)
        outbox.flush()
    batched, direct = connection.sent
    assert direct == batched


async def test_a_request_of_an_idle_outbox_overtakes_no_event_or_control_message(
    outbox: Outbox, connection: FakeConnection
) -> None:
    outbox.flush()
    outbox.add_control("subscribe", encode(0))
    outbox.add(Kind.REQUEST, "s", "s.get", encode(0), 1)
    outbox.flush()
    outbox.add(Kind.EVENT, "", "app.x", encode(0))
    outbox.add(Kind.REPLY, "asker@1", "s.put", encode(0), 3)
    outbox.flush()
    assert [envelope.topic for envelope, _ in connection.sent] == ["subscribe", "s.get", "app.x", "s.put"]


@pytest.mark.parametrize(
    ("is_full", "topic", "cause", "error"),
    [
        (True, "s.get", "", errors.Overloaded),
        (False, "s." + "x" * MAX_ENVELOPE_TEXT_BYTES, "", errors.TooLarge),
        (False, "s.get", "x" * (MAX_ENVELOPE_TEXT_BYTES + 1), errors.TooLarge),
        (False, "s.get", "\udc80", errors.UsageError),
    ],
    ids=["full", "long topic", "long trace id", "not Unicode"],
)
async def test_an_idle_outbox_refuses_what_a_busy_one_does(
    outbox: Outbox, connection: FakeConnection, is_full: bool, topic: str, cause: str, error: type[Exception]
) -> None:
    outbox.flush()
    connection.full = is_full
    with pytest.raises(error):
        outbox.add(Kind.REQUEST, "s", topic, encode(0), 1, cause)
    outbox.flush()
    assert not connection.sent


async def test_new_topics_do_not_restart_the_numbering_of_an_active_one(
    outbox: Outbox, connection: FakeConnection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("covey.bus.rpc.calls.batching.MAX_TOPICS", 2)
    for topic in "abacab":
        outbox.add(Kind.EVENT, "", topic, encode(None))
        await run_loop_once()
    assert [envelope.sequence for envelope, _ in connection.sent] == [1, 1, 2, 1, 3, 1]
