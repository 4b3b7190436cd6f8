"""The outbox: what one turn says to one destination is one message, in order, and nothing is lost on the way out."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
from covey import errors
from covey.bus import codec
from covey.bus.messages import Header, Kind
from covey.bus.rpc.batching import MAX_HEADER_TEXT_BYTES, Outbox
from covey.bus.rpc.client import Client


class Taking:
    """A connection that keeps what is sent."""

    def __init__(self) -> None:
        self.sent: list[tuple[Header, list[Any]]] = []
        self.full = False
        self.draining = False

    def put(self, head: bytes, body: bytes) -> None:
        header = codec.decode_header(head)
        items = [codec.decode_body(bytes(item)) for item in codec.split_items(body, header.count)]
        self.sent.append((header, items))


def story(test: Callable[[Outbox, Taking], Coroutine[Any, Any, None]]) -> Callable[[], None]:
    def run() -> None:
        async def inside() -> None:
            taking = Taking()
            await test(Outbox(taking, {}), taking)  # type: ignore[arg-type]

        asyncio.run(inside())

    return run


def item(value: Any) -> bytes:
    return codec.encode_item(value)


async def turn() -> None:
    await asyncio.sleep(0)


@story
async def test_what_one_turn_says_to_one_destination_is_one_message(outbox: Outbox, taking: Taking) -> None:
    for number in (1, 2, 3):
        outbox.add(Kind.REQUEST, "store", "store.get", item(number), number, budget=10.0)
        outbox.add(Kind.REQUEST, "store@2", "store.get", item(-number), 10 + number, budget=10.0)
    assert not taking.sent
    await turn()
    assert [(header.destination, header.ids, items) for header, items in taking.sent] == [
        ("store", (1, 2, 3), [1, 2, 3]),
        ("store@2", (11, 12, 13), [-1, -2, -3]),
    ]
    assert all(header.count == 3 and header.budget == 10.0 and not header.causes for header, _ in taking.sent)


@story
async def test_whatever_it_asks_of_one_destination_is_one_message_and_in_order(outbox: Outbox, taking: Taking) -> None:
    abouts = [
        (Kind.REQUEST, topic, cluster, budget)
        for topic, budget, cluster in [
            ("s.a", 1.0, ""),
            ("s.b", 1.0, ""),
            ("s.a", 1.0, ""),
            ("s.a", 2.0, ""),
            ("s.a", 2.0, "c"),
            ("s.a", 2.0, "c"),
        ]
    ]
    for number, (kind, topic, cluster, budget) in enumerate(abouts, 1):
        outbox.add(kind, "s", topic, item(number), number, "why" * (number == 3), budget=budget, cluster=cluster)
    outbox.add(Kind.REQUEST, "s", "s.a", item(7), 0, budget=2.0, cluster="c")  # nobody waits for an answer to that one
    await turn()
    ((header, items),) = taking.sent
    assert (header.topic, header.budget, header.count, items) == ("s.*", 2.0, 7, [1, 2, 3, 4, 5, 6, 7])
    assert [header.abouts[which] for which in header.which] == [*abouts, abouts[-1]]
    assert header.ids == (1, 2, 3, 4, 5, 6, 0) and codec.is_valid_header(header)
    alone = list(codec.split_message(header, codec.join_items([item(number) for number in items])))
    assert [(each.kind, each.topic, each.cluster, each.budget) for each, _ in alone] == [*abouts, abouts[-1]]
    assert [each.ids for each, _ in alone] == [(1,), (2,), (3,), (4,), (5,), (6,), ()]
    assert [each.causes for each, _ in alone] == [("",), ("",), ("why",), ("",), ("",), ("",), ("",)]


@story
async def test_answers_to_one_who_asked_are_one_message_errors_among_them(outbox: Outbox, taking: Taking) -> None:
    outbox.add(Kind.REPLY, "asker@1", "s.get", item("yes"), 1)
    outbox.add(Kind.ERROR, "asker@1", "s.put", item("no"), 2)
    outbox.add(Kind.REPLY, "asker@1", "s.get", item("yes"), 3)
    outbox.add(Kind.REQUEST, "asker@1", "s.get", item("and you?"), 4)
    await turn()
    (answers, _), (question, _) = taking.sent
    assert (answers.kind, answers.ids, question.ids) == (Kind.ERROR, (1, 2, 3), (4,)), (
        "no older party takes the error for an answer"
    )
    assert [answers.abouts[which][0] for which in answers.which] == [Kind.REPLY, Kind.ERROR, Kind.REPLY]


@story
async def test_what_moves_something_large_goes_by_itself(outbox: Outbox, taking: Taking) -> None:
    for number, topic in enumerate(("s.get", "s.backup_part", "s.backup_part", "s.get", "s.get"), 1):
        outbox.add(Kind.REQUEST, "s", topic, item(0), number)
    await turn()
    assert [(header.topic, header.ids) for header, _ in taking.sent] == [
        ("s.get", (1,)),
        ("s.backup_part", (2, 3)),
        ("s.get", (4, 5)),
    ]


@story
async def test_a_full_batch_leaves_at_once(outbox: Outbox, taking: Taking) -> None:
    for number in range(1, codec.MAX_BATCH_ITEMS + 2):
        outbox.add(Kind.EVENT, "", "app.x", item(number))
    assert [(header.sequence, header.count) for header, _ in taking.sent] == [(1, codec.MAX_BATCH_ITEMS)]
    await turn()
    assert [(header.sequence, header.count) for header, _ in taking.sent][1:] == [(codec.MAX_BATCH_ITEMS + 1, 1)]
    taking.sent.clear()
    half = bytes(codec.MAX_BATCH_BYTES // 2 + 1)
    for _ in range(3):
        outbox.add(Kind.EVENT, "", "app.y", item(half))
    await turn()
    assert [header.sequence for header, _ in taking.sent] == [1, 2, 3]


@story
async def test_causes_and_request_ids_are_one_for_all_or_one_each(outbox: Outbox, taking: Taking) -> None:
    for number in (1, 2):
        outbox.add(Kind.REQUEST, "a", "a.a", item(0), number, cause="story")
    for number in (3, 4):
        outbox.add(Kind.REQUEST, "b", "b.b", item(0), number, cause=f"story-{number}")
    outbox.add(Kind.REQUEST, "b", "b.b", item(0), 5)  # a story of its own
    for number, name in ((6, ""), (7, "seven"), (8, "")):
        outbox.add(Kind.REQUEST, "c", "c.c", item(0), number, request_id=name)
    await turn()
    found = [(header.ids, header.causes, header.request_ids) for header, _ in taking.sent]
    assert found == [
        ((1, 2), ("story",), ()),
        ((3, 4, 5), ("story-3", "story-4", ""), ()),
        ((6, 7, 8), (), ("", "seven", "")),
    ]


@story
async def test_names_that_no_header_carries_are_the_speakers_mistake(outbox: Outbox, taking: Taking) -> None:
    for destination, topic, cause in (
        ("x" * MAX_HEADER_TEXT_BYTES, "x.y", ""),
        ("x", "x.y", "c" * (MAX_HEADER_TEXT_BYTES + 1)),
    ):
        with pytest.raises(errors.TooLarge):
            outbox.add(Kind.REQUEST, destination, topic, item(0), 1, cause=cause)
    for destination, cause in (("\udcff", ""), ("x", "\udcff")):
        with pytest.raises(errors.UsageError, match="Unicode"):
            outbox.add(Kind.REQUEST, destination, "x.y", item(0), 1, cause=cause)
    outbox.add(Kind.REQUEST, "x", "x.y", item(0), 2)
    await turn()
    assert [header.ids for header, _ in taking.sent] == [(2,)]


@story
async def test_long_causes_never_make_a_header_that_no_broker_takes(outbox: Outbox, taking: Taking) -> None:
    for number in range(1, 51):
        outbox.add(Kind.REQUEST, "s", "s.a", item(0), number, cause=f"{number}-" + "c" * 2000)
    await turn()
    assert sum(len(header.ids) for header, _ in taking.sent) == 50


@story
async def test_what_is_new_is_refused_while_too_much_waits_but_answers_are_not(outbox: Outbox, taking: Taking) -> None:
    taking.full = True
    with pytest.raises(errors.Overloaded):
        outbox.add(Kind.EVENT, "", "app.x", item(1))
    outbox.add(Kind.REPLY, "asker@1", "s.get", item("answer"), 5)
    await turn()
    assert [items for _, items in taking.sent] == [["answer"]]


@story
async def test_what_was_meant_for_a_broker_that_is_gone_is_forgotten(outbox: Outbox, taking: Taking) -> None:
    outbox.add(Kind.EVENT, "", "app.x", item("old"))
    outbox.discard()
    outbox.add(Kind.EVENT, "", "app.x", item("new"))
    await turn()
    assert [(header.sequence, items) for header, items in taking.sent] == [(2, ["new"])], (
        "a reader knows what is missing"
    )


@story
async def test_control_goes_after_what_was_said_before_it(outbox: Outbox, taking: Taking) -> None:
    outbox.add(Kind.EVENT, "", "app.x", item(1))
    outbox.add_control("subscribe", item({}))
    outbox.add(Kind.EVENT, "", "app.x", item(2))
    await turn()
    assert [(header.kind, header.count) for header, _ in taking.sent] == [(Kind.EVENT, 2), (Kind.CONTROL, 1)]


@story
async def test_an_answer_to_a_hostile_name_is_dropped_and_hurts_no_other(outbox: Outbox, taking: Taking) -> None:
    outbox.add(Kind.ERROR, "asker@1", "x" * 20_000, item(0), 1)
    outbox.add(Kind.REPLY, "other@1", "s.get", item(1), 2)
    await turn()
    assert [header.destination for header, _ in taking.sent] == ["other@1"]


@story
async def test_the_short_way_of_events_keeps_order_topics_causes_and_bounds(outbox: Outbox, taking: Taking) -> None:
    client = Client("")
    client._outbox = outbox
    for number in range(1, 251):
        await client.publish("app.x", number)
    await client.publish("app.y", "other")
    outbox.add(Kind.EVENT, "", "app.x", item("caused"), cause="story")
    await client.publish("app.x", "plain")
    await client.publish("app.x", "z" * codec.MAX_BATCH_BYTES)
    await client.publish("app.x", "last")
    await turn()
    sizes = [(header.topic, header.count, header.sequence) for header, _ in taking.sent]
    assert sizes == [
        ("app.x", 100, 1),
        ("app.x", 100, 101),
        ("app.x", 50, 201),
        ("app.y", 1, 1),
        ("app.x", 2, 251),
        ("app.x", 1, 253),
        ("app.x", 1, 254),
    ]
    assert taking.sent[4][0].causes == ("story", "")
    assert [one for header, items in taking.sent[:5] for one in items] == [*range(1, 251), "other", "caused", "plain"]
