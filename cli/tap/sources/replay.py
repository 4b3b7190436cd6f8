"""`covey tap play`: replay recorded events on a private bus or a running node.

Requests are never replayed, since that would repeat their side effects. Component events are replayed only on a private
bus, since a real node would act on them.
"""

import asyncio
import os
import signal
import tempfile
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Any

import msgspec
from covey.bus.capture.capture_file import STATE_TOPIC
from covey.bus.capture.record import Record
from covey.bus.codec import decode_body, unpack_body
from covey.bus.messages import NodeInfo
from covey.bus.server.broker import Broker, BrokerSettings
from covey.bus.server.broker_service import run_broker
from covey.bus.text.node_names import format_node
from covey.cli.core.output import print_note
from covey.cli.core.session import Session
from covey.cli.tap.views.summary import format_count, join_words
from covey.cli.tap.views.view import View
from covey.components.client.built_in import BUILT_IN
from covey.components.operations.node_numbers import node_number
from covey.errors import InvalidFile, NotFound, Refused

from .recordings import read_messages
from .selection import RecordedTap

Publish = Callable[[Record, bytes], Awaitable[bool]]
"""Publishes an event, given with its uncompressed body; returns False if it is not allowed."""

SETTLE_SECONDS = 0.3
"""Playback starts once the program's subscriptions are unchanged for this many seconds."""

END_TOPIC = "replay.end"
"""The final event. Its body, `{events}`, is the number of events replayed."""


class SilentView(View):
    """Counts events without printing them, leaving standard output to the subscriber program."""

    def print(self, line: dict[str, Any], text: str) -> None:
        pass

    def end(self) -> None:
        print_note(self.summary.text("published"))


class Player:
    """Replays one node's events that match `filter`, at `speed` times the original rate."""

    def __init__(self, file: str, view: View, filter: str, speed: float, node: str | None) -> None:
        """Open the recording and select a node (None: the first); raises InvalidFile or NotFound."""
        self.reads_standard_input = file == "-"
        self.unrecorded_count = 0
        """The events that were skipped because the recording lacks their bodies."""
        self._view = view
        self._speed = speed
        self._messages = read_messages(file)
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

    def _events(self) -> Iterator[Record]:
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
            for record in self._events():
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


async def play_on_private_bus(player: Player, command: Sequence[str]) -> int:
    """Replay the events on a private bus, running `command` if given; return its exit code."""
    playing = asyncio.current_task()
    assert playing is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, playing.cancel)  # The program must not outlive us.
    with tempfile.TemporaryDirectory(prefix="covey-play-") as directory:
        async with run_broker(BrokerSettings(f"{directory}/run")) as (broker, _):
            broker.configure(player.node, {})

            async def publish(event: Record, body: bytes) -> bool:
                name = event.source.rpartition("@")[0]
                broker.replay(name, event.topic, body, event.cause, event.headers)
                return True

            if not command:
                await player.play(publish)
                return 0
            return await _play_to_program(command, directory, broker, player, publish)


async def _play_to_program(
    command: Sequence[str], directory: str, broker: Broker, player: Player, publish: Publish
) -> int:
    async def play() -> None:
        await _wait_for_subscriber(broker)
        count = await player.play(publish)
        broker.replay("replay", END_TOPIC, msgspec.msgpack.encode({"events": count}))

    stdin = asyncio.subprocess.DEVNULL if player.reads_standard_input else None  # It would consume the recording.
    program = await asyncio.create_subprocess_exec(*command, stdin=stdin, env={**os.environ, "COVEY_STATE": directory})
    playing, exited = asyncio.create_task(play()), asyncio.create_task(program.wait())
    try:
        await asyncio.wait({playing, exited}, return_when=asyncio.FIRST_COMPLETED)
        if playing.done():
            playing.result()
            print_note(f"replay finished; waiting for {command[0]} to exit")
        code = await exited
        return code if code >= 0 else 128 - code
    finally:
        playing.cancel()
        if program.returncode is None:
            program.terminate()
        await asyncio.gather(playing, exited, return_exceptions=True)


async def _wait_for_subscriber(broker: Broker) -> None:
    """Wait until there is a subscriber and its subscriptions have settled."""
    before: list[set[tuple[int, str]]] = []
    while True:
        now = [set(client.subscriptions) for client in broker.router.clients.values() if client.subscriptions]
        if (now or broker.taps or broker.local.plain_subscribers) and now == before:
            return
        before = now
        await asyncio.sleep(SETTLE_SECONDS)
