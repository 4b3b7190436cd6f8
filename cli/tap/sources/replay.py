"""`covey tap play`: selects the recorded events, and replays them on a running node.

No request is replayed there, since that would repeat its side effects, and no event of a component, since the node
would act on it.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator

import msgspec
from covey.bus.capture.capture_file import STATE_TOPIC, RecordedMessage
from covey.bus.capture.record import Record
from covey.bus.codec import decode_body, unpack_body
from covey.bus.messages import NodeInfo
from covey.bus.text.node_names import format_node
from covey.cli.core.output import print_note
from covey.cli.core.session import Session
from covey.cli.tap.views.summary import format_count, join_words
from covey.cli.tap.views.view import View
from covey.components.client.built_in import BUILT_IN
from covey.components.operations.node_numbers import node_number
from covey.errors import InvalidFile, NotFound, Refused

from .selection import RecordedTap

Publish = Callable[[Record, bytes], Awaitable[bool]]
"""Publishes an event, given with its uncompressed body; returns False if it is not allowed."""


class Player:
    """Replays one node's events that match `filter`, at `speed` times the original rate."""

    def __init__(
        self, messages: Iterator[RecordedMessage], view: View, filter: str, speed: float, node: str | None
    ) -> None:
        """Select a node (None: the first); raises InvalidFile or NotFound."""
        self.unrecorded_count = 0
        """The events that were skipped because the recording lacks their bodies."""
        self._view = view
        self._speed = speed
        self._messages = messages
        self.node = self._find_node(node)
        sources = f'(source =~ "*@{self.node.number}" || source =~ "*@0")'  # A node is 0 until it is defined.
        clauses = ['kind == "event"', sources, *([f"({filter})"] if filter else [])]
        self._tap = RecordedTap({"filter": " && ".join(clauses)}, view)

    def _find_node(self, node: str | None) -> NodeInfo:
        """Find a node's segment header. In merged recordings, it may come after the messages of other nodes."""
        recorded_nodes = []
        for recorded in self._messages:
            if not recorded.is_metadata:
                continue
            self._view.load_metadata(recorded.message)
            if recorded.message.envelope.topic == STATE_TOPIC:
                info = msgspec.convert(decode_body(recorded.message.body)["node"], NodeInfo)
                if node in (None, str(info.number), info.name):
                    return info
                recorded_nodes.append(format_node(info.number, info.name))
        if node is None:
            raise InvalidFile("the recording has no segment header", "the writer was probably interrupted")
        raise NotFound(
            f"node {node} is not in the recording",
            f"recorded nodes: {', '.join(dict.fromkeys(recorded_nodes)) or 'none'}",
        )

    def events(self) -> Iterator[Record]:
        """Yield the selected events."""
        for recorded in self._messages:
            if recorded.is_metadata:
                self._view.load_metadata(recorded.message)
            elif recorded.message.node == self.node.number:
                yield from self._tap.take(recorded.message)
        yield from self._tap.selection.select([], float("inf"))

    async def play(self, publish: Publish) -> int:
        """Publish and print the events on schedule, then the summary; return the number published."""
        now, view = asyncio.get_running_loop().time, self._view
        origin: float | None = None
        count = 0
        try:
            for record in self.events():
                due = record.at / self._speed
                origin = now() - due if origin is None else origin
                await asyncio.sleep(max(origin + due - now(), 0.0))
                body = b"" if record.body is None else bytes(unpack_body(record.body, record.compressed))
                if body and await publish(record, body):
                    count += 1
                    view.take(record)
                else:
                    view.summary.dropped += 1
                    if record.body is None:
                        self.unrecorded_count += 1
                        view.warn(f"-- skipping {record.topic!r}: its payload was not recorded --")
        finally:
            self._tap.add_counts(view.summary)
            view.end()
        return count


async def play_on_node(session: Session, node: str, player: Player) -> None:
    """Replay the events on a running node; raises Refused if it skips any but covey's own, or all."""
    number = await node_number(session, node)
    owners: set[str] = set()  # The components whose topics the broker has refused.

    async def publish(event: Record, body: bytes) -> bool:
        broker = session.broker(node=number, timeout=10.0)
        is_allowed = await broker.tap_play(
            topic=event.topic, body=body, cause=event.cause, headers=event.headers or None
        )
        if not is_allowed:
            owners.add(event.topic.partition(".")[0])
        return is_allowed

    published = await player.play(publish)
    if owners:
        message = (
            f"skipped the events of {join_words(sorted(owners))}: only a component may publish its topics on a node"
        )
        has_plugin = not owners <= {*BUILT_IN, "controller"}
        if has_plugin or not published:
            raise Refused(message, "to test a program against them, run `covey tap play FILE -- PROGRAM`")
        print_note(message)
    if player.unrecorded_count:
        count = format_count(player.unrecorded_count, "event")
        raise Refused(f"skipped {count} without a recorded body", "`covey tap --write FILE` records large bodies too")


async def show_events(player: Player) -> int:
    """Print the events on schedule, without publishing them anywhere."""

    async def accept(event: Record, body: bytes) -> bool:
        return True

    await player.play(accept)
    return 0


def select_messages(messages: Iterable[RecordedMessage], view: View, filter: str, node: int | None) -> list[Record]:
    """Return the messages that match `filter`, as one node or as all have seen them."""
    taps: defaultdict[int, RecordedTap] = defaultdict(lambda: RecordedTap({"filter": filter, "payload": True}, view))
    selected = []
    for recorded in messages:
        if recorded.is_metadata:
            view.load_metadata(recorded.message)
        elif node in (None, recorded.message.node):
            selected += taps[recorded.message.node].take(recorded.message)
    for tap in taps.values():
        selected += tap.selection.select([], float("inf"))
    return selected
