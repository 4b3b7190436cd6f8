"""Replays a recording to a program, from the start of its node to the exit code."""

import asyncio
import math
import signal
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import asdict, dataclass, field
from itertools import batched
from typing import Any

import msgspec
from covey.bus.capture.record import Record
from covey.bus.server.interface import call_broker
from covey.cli.core.options import settings
from covey.cli.core.output import Stream, print_note, print_warning
from covey.cli.registry.file_formats import read_export
from covey.cli.tap.sources.recordings import read_messages
from covey.cli.tap.sources.replay import Player as EventSource
from covey.cli.tap.sources.replay import select_messages
from covey.cli.tap.views.summary import format_count
from covey.cli.tap.views.view import View
from covey.components.client.connection import Connection, connect
from covey.components.interfaces.registry import call_registry
from covey.components.replay.outcomes import Difference
from covey.components.replay.player import BODIES_HINT, Player, list_worked_queues, require_input
from covey.components.replay.steps import Recording
from covey.errors import CoveyError

from .activity import list_subscriptions, wait_until_idle, wait_until_ready
from .failures import describe_failed_jobs, watching_handlers
from .node import running_node
from .process import RunningProgram, running_program

END_TOPIC = "replay.end"
"""The final event. Its body, `{events}`, is the number of events replayed."""

CONCURRENT_PUTS = 50


def play_to_program(
    file: str,
    command: Sequence[str],
    filter: str,
    speed: float,
    node: str | None,
    *,
    calls: bool,
    ignored: Sequence[str],
    export: str | None,
) -> int:
    """Carry out `covey tap play FILE -- PROGRAM`, and return its exit code. The files are checked first."""
    keys = {} if export is None else read_export(export)
    messages = list(read_messages(file))
    stream = Stream(settings(), needs_reader=False)
    view = View(stream, True)
    source = EventSource(iter(messages), view, filter, speed, node)
    if calls:
        selected = select_messages(messages, view, filter, None if node is None else source.node.number)
    else:
        selected = list(source.events())
    replay = ProgramReplay(
        command=command,
        recording=Recording.from_messages(messages),
        selected=selected,
        node_name=source.node.name or "replay",
        keys=keys,
        repeats_calls=calls,
        ignored=ignored,
        speed=speed,
        has_input="-" not in (file, export),
        stream=stream,
    )
    try:
        return asyncio.run(replay.run())
    except asyncio.CancelledError:
        raise KeyboardInterrupt from None


@dataclass
class ProgramReplay:
    """A replay of the `selected` messages of a recording to `command`. `keys` are stored before that starts."""

    command: Sequence[str]
    recording: Recording
    selected: list[Record]
    node_name: str
    keys: Mapping[str, Any]
    repeats_calls: bool
    ignored: Sequence[str]
    speed: float
    has_input: bool
    """Whether the program may read standard input."""
    stream: Stream
    _failed_topics: set[str] = field(default_factory=set, init=False)
    _watches: AsyncExitStack = field(default_factory=AsyncExitStack, init=False)

    async def run(self) -> int:
        """Return the program's exit code, or with calls 1 if an outcome differs or a job or a handler has failed."""
        task = asyncio.current_task()
        assert task is not None
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            asyncio.get_running_loop().add_signal_handler(number, task.cancel)
        async with running_node(self.node_name) as state, connect(state) as bus:
            for batch in batched(self.keys.items(), CONCURRENT_PUTS, strict=False):
                await asyncio.gather(*(call_registry(bus).put(key=key, value=value) for key, value in batch))
            player = Player(
                bus,
                lambda gap_seconds: wait_until_idle(bus, gap_seconds),
                ignored=self.ignored,
                speed=self.speed,
                on_difference=self._print_difference,
            )
            async with self._watches, running_program(self.command, state, has_input=self.has_input) as running:
                is_complete = await self._play_while_running(bus, player, running)
                has_exited = running.process.returncode is not None
            failures = await describe_failed_jobs(bus)
        failures += [f"a handler of '{topic}' has failed" for topic in sorted(self._failed_topics)]
        for failure in failures:
            print_warning(failure)
        code = await running.process.wait()
        if code == -signal.SIGTERM and not has_exited:  # That was the signal to stop.
            code = 0
        code = code if code >= 0 else 128 - code
        print_note(player.report.describe() if self.repeats_calls else f"events: {player.report.events}")
        if not is_complete:
            message = f"{self.command[0]} exited with code {code} before the end of the replay"
            if self.repeats_calls:
                raise CoveyError(message, "a program must keep running to get the recorded calls")
            print_note(message)
        elif code:
            print_note(f"{self.command[0]} exited with code {code}")
        has_failed = self.repeats_calls and (player.report.differences or failures)
        return 1 if has_failed else code

    async def _play_while_running(self, bus: Connection, player: Player, running: RunningProgram) -> bool:
        """Play until the program is idle or has exited. Return whether it has got everything."""
        playing = asyncio.create_task(self._play(bus, player, running))
        exited = asyncio.create_task(running.process.wait())
        try:
            await asyncio.wait({playing, exited}, return_when=asyncio.FIRST_COMPLETED)
            if not playing.done():
                return False
            await playing
            is_awaited = any(each.pattern in (END_TOPIC, "replay.*") for each in await list_subscriptions(bus))
            body = msgspec.msgpack.encode({"events": player.report.events})
            if not is_awaited:
                await wait_until_idle(bus, math.inf)
            await call_broker(bus).tap_play(topic=END_TOPIC, body=body)
            if is_awaited:
                print_note(f"replay finished; waiting for {self.command[0]} to exit")
                await exited
            else:
                await wait_until_idle(bus, math.inf)
                await _report_delayed_jobs(bus)
            return True
        finally:
            playing.cancel()
            exited.cancel()
            await asyncio.gather(playing, exited, return_exceptions=True)

    async def _play(self, bus: Connection, player: Player, running: RunningProgram) -> None:
        program = await wait_until_ready(bus, running, self.command[0], self.recording.called_services)
        if self.repeats_calls:
            plan = self.recording.plan(self.selected, program)
            require_input(plan, program)
            await self._watches.enter_async_context(watching_handlers(bus, self._failed_topics))
        else:
            plan = self.recording.plan_events(self.selected, program)
        if plan.events_without_body and not self.repeats_calls:
            count = format_count(plan.events_without_body, "event")
            print_warning(f"skipping {count} without a recorded body; {BODIES_HINT}")
        await player.play(self.recording, plan)

    def _print_difference(self, difference: Difference) -> None:
        self.stream.line(asdict(difference), difference.describe())


async def _report_delayed_jobs(bus: Connection) -> None:
    for queue in await list_worked_queues(bus):
        if queue.delayed:
            print_note(f"the queue '{queue.name}' has {format_count(queue.delayed, 'job')} left for later")
