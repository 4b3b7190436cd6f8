"""Replays a recording to a program, from the start of its node to the exit code."""

import asyncio
import math
import signal
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import asdict, dataclass, field
from functools import partial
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
from covey.components.replay.failure_watch import list_jobs_with_errors, watching_failures
from covey.components.replay.outcomes import Difference
from covey.components.replay.player import Player
from covey.components.replay.program import find_program, list_queues, list_subscriptions
from covey.components.replay.report import BODIES_HINT, Report, require_input
from covey.components.replay.senders import Program
from covey.components.replay.steps import Plan, Recording
from covey.errors import CoveyError, Timeout

from .activity import IDLE_TIMEOUT_SECONDS, wait_until_idle, wait_until_ready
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
        node_number = None if node is None else source.node.number
        selected = select_messages(messages, view, filter, node_number)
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
    _player: Player | None = field(default=None, init=False)
    """It exists once the program is ready."""
    _is_complete: bool = field(default=False, init=False)
    """Whether the program has got everything. With calls, it must also have handled that."""
    _watches: AsyncExitStack = field(default_factory=AsyncExitStack, init=False)

    async def run(self) -> int:
        """Return the program's exit code, or with calls 1 if it has not behaved as recorded."""
        task = asyncio.current_task()
        assert task is not None
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            asyncio.get_running_loop().add_signal_handler(number, task.cancel)
        async with running_node(self.node_name) as state, connect(state) as bus:
            for batch in batched(self.keys.items(), CONCURRENT_PUTS, strict=False):
                await asyncio.gather(*(call_registry(bus).put(key=key, value=value) for key, value in batch))
            # The watch outlasts the program, whose handlers can still fail while it stops.
            async with self._watches, running_program(self.command, state, has_input=self.has_input) as running:
                await self._play_while_running(bus, running)
                has_exited = running.process.returncode is not None
            await _report_waiting_jobs(bus)
            report = await self._complete_report(bus)
        code = await running.process.wait()
        if code == -signal.SIGTERM and not has_exited:  # That was the signal to stop.
            code = 0
        if code < 0:
            code = 128 - code
        self._print_result(report, code)
        if self.repeats_calls and (report.has_failed or running.was_killed):
            return 1
        return code

    async def _complete_report(self, bus: Connection) -> Report:
        if self._player is None:
            return Report()
        if not self.repeats_calls:  # There is no watch, because the program may be a tap itself.
            for job in await list_jobs_with_errors(bus):
                self._player.failure_log.take_listed(job)
        self._player.judge_failures(self.recording)
        return self._player.report

    def _print_result(self, report: Report, code: int) -> None:
        """Print the failures and the counts. Raises CoveyError if the program has exited amid the calls."""
        for failure in report.failures.new:
            print_warning(failure)
        print_note(report.describe() if self.repeats_calls else f"events: {report.events}")
        if not self._is_complete:
            message = f"{self.command[0]} exited with code {code} before the end of the replay"
            if self.repeats_calls:
                raise CoveyError(message, "a program must keep running to get the recorded calls")
            print_note(message)
        elif code:
            print_note(f"{self.command[0]} exited with code {code}")

    async def _play_while_running(self, bus: Connection, running: RunningProgram) -> None:
        """Play until the program is idle or has exited."""
        playing = asyncio.create_task(self._play(bus, running))
        exited = asyncio.create_task(running.process.wait())
        try:
            await asyncio.wait({playing, exited}, return_when=asyncio.FIRST_COMPLETED)
            if playing.done():
                await playing
        finally:
            playing.cancel()
            exited.cancel()
            await asyncio.gather(playing, exited, return_exceptions=True)

    async def _play(self, bus: Connection, running: RunningProgram) -> None:
        program = await wait_until_ready(bus, running, self.command[0], self.recording.called_services)
        until_idle = partial(wait_until_idle, bus, running, program)
        player = Player(bus, until_idle, ignored=self.ignored, speed=self.speed, on_difference=self._print_difference)
        self._player = player
        if self.repeats_calls:
            await self._play_calls(bus, player, program)
        else:
            await self._play_events(player, program)
        self._is_complete = True
        is_awaited = any(each.pattern in (END_TOPIC, "replay.*") for each in await list_subscriptions(bus))
        if not (is_awaited or self.repeats_calls):
            await until_idle(math.inf)
        await call_broker(bus).tap_play(topic=END_TOPIC, body=msgspec.msgpack.encode({"events": player.report.events}))
        if is_awaited:
            await self._wait_for_exit(running)
        else:
            await until_idle(math.inf)

    async def _play_events(self, player: Player, program: Program) -> None:
        plan = self.recording.plan_events(self.selected, program)
        if plan.events_without_body:
            count = format_count(plan.events_without_body, "event")
            print_warning(f"skipping {count} without a recorded body; {BODIES_HINT}")
        await player.play(self.recording, plan)

    async def _play_calls(self, bus: Connection, player: Player, program: Program) -> None:
        plan = self.recording.plan(self.selected, program)
        require_input(plan, program)
        watch = await self._watches.enter_async_context(watching_failures(bus, player.failure_log))
        await player.play(self.recording, plan)
        await player.finish(self.recording, watch)
        self._refuse_late_start(plan, program, await find_program(bus))

    def _refuse_late_start(self, plan: Plan, planned: Program, current: Program) -> None:
        """Raise Timeout if a part of the program has missed its calls or jobs, because it had not started yet."""
        late = (current.services - planned.services) | (current.queues - planned.queues)
        if not late:
            return
        planned_records = {id(step.record) for step in plan.steps}
        if all(id(step.record) in planned_records for step in self.recording.plan(self.selected, current).steps):
            return
        message = f"the program has started {', '.join(sorted(late))} only after the replay had begun"
        raise Timeout(message, "it must offer all its services and queues without a pause in between")

    async def _wait_for_exit(self, running: RunningProgram) -> None:
        """Wait for a program that ends by itself. With calls, this raises Timeout, as it has been idle already."""
        print_note(f"replay finished; waiting for {self.command[0]} to exit")
        timeout = IDLE_TIMEOUT_SECONDS if self.repeats_calls else None
        try:
            await asyncio.wait_for(running.process.wait(), timeout)
        except TimeoutError:
            raise Timeout(f"{self.command[0]} has not exited within {timeout:g} s of `{END_TOPIC}`") from None

    def _print_difference(self, difference: Difference) -> None:
        self.stream.line(asdict(difference), difference.describe())


async def _report_waiting_jobs(bus: Connection) -> None:
    for queue in await list_queues(bus):
        if queue.delayed:
            print_note(f"the queue '{queue.name}' has {format_count(queue.delayed, 'job')} left for later")
