"""`covey tap play`: replay recorded events on a private bus or a running node.

Requests are never replayed, since that would repeat their side effects. Component events are replayed only on a private
bus, since a real node would act on them.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

from ...errors import InvalidFile, NotFound
from ..core.node_names import node_number
from ..core.output import print_note
from ..core.session import Session
from .recordings import messages
from .view import View

if TYPE_CHECKING:
    from ...bus.capture.record import Record
    from ...bus.messages import NodeInfo
    from ...bus.server.broker import Broker

Publish = Callable[[str, str, bytes, str], Awaitable[bool]]
"""Publishes an event (source, topic, body, cause); returns False if it is not allowed."""

SETTLED = 0.3
"""Playback starts once the program's subscriptions are unchanged for this many seconds."""

END_TOPIC = "replay.end"
"""The final event. Its body, `{events}`, is the number of events replayed."""


class SilentView(View):
    """Counts events without printing them, leaving standard output to the subscriber program."""

    def print(self, line: dict[str, Any], text: str) -> None:
        pass

    def end(self) -> None:
        print_note(self.account.text())


class Player:
    """Replays one node's events that match `filter`, at `speed` times the original rate."""

    def __init__(self, file: str, view: View, filter: str, speed: float, node: str | None) -> None:
        """Open the recording and select a node (None: the first); raises InvalidFile or NotFound."""
        from .body_filter import RecordedTap

        self._view = view
        self._speed = speed
        self._messages = messages(file)
        self.node = self._named(node)
        sources = f'(source =~ "*@{self.node.number}" || source =~ "*@0")'  # before it had a number it was 0
        said = ['kind == "event"', sources, *([f"({filter})"] if filter else [])]
        self._tap = RecordedTap({"filter": " && ".join(said)})

    def _named(self, node: str | None) -> NodeInfo:
        """Find a node's header. In merged recordings, it may come after the messages of other nodes."""
        import msgspec

        from ...bus.capture.capture_file import STATE_TOPIC
        from ...bus.codec import decode_body
        from ...bus.messages import NodeInfo

        there = []
        for seen in self._messages:
            if not seen.is_metadata:
                continue
            self._view.told(seen.message)
            if seen.message.header.topic == STATE_TOPIC:
                found = msgspec.convert(decode_body(seen.message.body)["node"], NodeInfo)
                if node in (None, str(found.number), found.name):
                    return found
                there.append(f"{found.number} ({found.name})")
        if node is None:
            raise InvalidFile("the recording has no header", "the writer was probably interrupted")
        raise NotFound(
            f"node {node} is not in the recording", f"recorded nodes: {', '.join(dict.fromkeys(there)) or 'none'}"
        )

    def _events(self) -> Iterator[Record]:
        for seen in self._messages:
            if seen.is_metadata:
                self._view.told(seen.message)
            elif seen.message.node == self.node.number:
                yield from self._tap.take(seen.message)

    async def play(self, publish: Publish) -> int:
        """Publish and print the events on schedule, then the summary; return the number published."""
        import asyncio

        from ...bus.codec import unpack_body

        now, view = asyncio.get_running_loop().time, self._view
        began: float | None = None
        count = 0
        try:
            for record in self._events():
                due = record.at / self._speed
                began = now() - due if began is None else began
                await asyncio.sleep(max(began + due - now(), 0.0))
                name = record.source.rpartition("@")[0]
                body = b"" if record.body is None else bytes(unpack_body(record.body, record.compressed))
                if body and await publish(name, record.topic, body, record.cause):
                    count += 1
                    view.take(record)
                else:
                    view.account.dropped += 1
                    if record.body is None:
                        view.stream.remark(f"-- skipping {record.topic!r}: its payload was not recorded --")
        finally:
            self._tap.count(view.account)
            view.end()
        return count


async def at_node(session: Session, node: str, player: Player) -> None:
    """Replay the events on a running node."""
    number = await node_number(session, node)

    async def publish(_: str, topic: str, body: bytes, cause: str) -> bool:
        told = await session.call_with_timeout(
            "bus", "tap_play", 10.0, node=number, topic=topic, body=body, cause=cause
        )
        return bool(told)

    await player.play(publish)


async def on_private_bus(player: Player, command: Sequence[str]) -> int:
    """Replay the events on a private bus, running `command` if given; return its exit code."""
    import asyncio
    import signal

    from ...bus.server.broker import BrokerSettings
    from ...bus.server.broker_service import run_broker

    playing = asyncio.current_task()
    assert playing is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, playing.cancel)  # the program must not outlive it
    with tempfile.TemporaryDirectory(prefix="covey-play-") as folder:
        async with run_broker(BrokerSettings(f"{folder}/run")) as (broker, _):
            broker.configure(player.node, {})

            async def publish(name: str, topic: str, body: bytes, cause: str) -> bool:
                broker.replay(name, topic, body, cause)
                return True

            if not command:
                await player.play(publish)
                return 0
            return await _to_program(command, folder, broker, player, publish)


async def _to_program(command: Sequence[str], folder: str, broker: Broker, player: Player, publish: Publish) -> int:
    import asyncio

    async def play() -> None:
        import msgspec

        await _listened(broker)
        count = await player.play(publish)
        broker.replay("replay", END_TOPIC, msgspec.msgpack.encode({"events": count}))

    program = await asyncio.create_subprocess_exec(*command, env={**os.environ, "COVEY_STATE": folder})
    playing, ended = asyncio.create_task(play()), asyncio.create_task(program.wait())
    try:
        await asyncio.wait({playing, ended}, return_when=asyncio.FIRST_COMPLETED)
        if playing.done():
            playing.result()
            print_note(f"replay finished; waiting for {command[0]} to exit")
        code = await ended
        return code if code >= 0 else 128 - code
    finally:
        playing.cancel()
        if program.returncode is None:
            program.terminate()
        await asyncio.gather(playing, ended, return_exceptions=True)


async def _listened(broker: Broker) -> None:
    """Wait until there is a subscriber and its subscriptions have settled."""
    import asyncio

    before: list[set[tuple[int, str]]] = []
    while True:
        now = [set(party.subscriptions) for party in broker.router.clients.values() if party.subscriptions]
        if (now or broker.taps or broker.plain_subscribers) and now == before:
            return
        before = now
        await asyncio.sleep(SETTLED)
