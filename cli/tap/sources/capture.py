"""Attaches taps to one or more brokers, reconnects them, and merges their records into a view."""

import asyncio
import math
import signal
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any

from covey.bus.server.interface import BrokerMethods, TapAttached, TapBatch
from covey.cli.core.output import print_error
from covey.cli.core.session import OUTAGES, Session
from covey.cli.tap.views.summary import format_count
from covey.cli.tap.views.view import Gap, View, fetch_status
from covey.components.client.routine_calls import polling
from covey.components.operations.node_numbers import node_number
from covey.errors import CoveyError, Denied, NotFound

from .broker_tap import BrokerTap
from .brokers import fetch_names
from .selection import LIVE_HOLD_SECONDS, Selection
from .timeline import Timeline

FETCH_SECONDS = 0.5
"""Long-poll duration. Ctrl-C waits for the current poll, so that no fetched record is lost."""

PAUSE_SECONDS = 0.1
"""Pause of a live tap that has caught up. A fetch costs the broker far more than a message in it, so they gather."""

CALL_TIMEOUT_SECONDS = 10.0
RETRY_SECONDS = 0.2

REMOTE_DRAIN_SECONDS = 15.0
"""How long a stopped capture reads the buffers of other nodes, unless --buffer was given. The rest counts as lost."""

NAMES_INTERVAL_SECONDS = 5.0
"""Interval between requests for the nodes' names, since a node may be added or renamed during a capture."""

GIVE_UP_SECONDS = 300.0
"""Default for --timeout: a live capture fails once no broker has responded for this long."""


class Capture:
    """A capture. `arguments` holds the `bus.tap_attach` arguments; with `last`, it ends after the past messages.

    The filter may also refer to the body and the headers, which requires the admin role.
    """

    def __init__(self, session: Session, view: View, arguments: Mapping[str, Any]) -> None:
        self.session = session
        self.view = view
        self.arguments = arguments
        self.taps: list[BrokerTap] = []
        self.timeline = Timeline({})
        self.stop_requested = asyncio.Event()
        self._live = view.is_live = "last" not in arguments
        self._next_names_fetch = 0.0

    async def run(self, node: str | None, duration: float | None) -> int:
        """Capture on a node (None: the local node; or `all`) until stopped, and return the exit code."""
        await self.attach(node)
        self._stop_on_signals()
        if duration is not None:
            asyncio.get_running_loop().call_later(duration, self.stop_requested.set)
        failure = await self.follow(lambda error: print_error(error, as_json=self.view.stream.output_format == "json"))
        return failure.exit_code if failure else 0

    async def attach(self, node: str | None) -> None:
        """Attach the taps; raises the error that prevents all of them."""
        await self._refresh_names()
        if node == "all":
            await self._attach_all()
        else:
            number = None if node is None else await node_number(self.session, node)
            self.taps = [self._new_tap(number)]
            attached = await self._attach(self.taps[0], self.session.remaining_seconds)
            self.taps[0].node = number or attached.node
        self.view.home_node = self.session.bus.node.number if node == "all" else self.taps[0].node
        self.timeline = Timeline({tap.node: tap.clock_offset for tap in self.taps})
        for tap in self.taps:
            if tap.outage:
                self.timeline.remove_node(tap.node)

    async def follow(self, on_error: Callable[[CoveyError], object]) -> CoveyError | None:
        """Feed the view until a stop is requested, then detach. An error is passed to `on_error` and returned."""
        failure = None
        try:
            await self._fetch_context()
            places = ", ".join(self._label(tap) for tap in self.taps if tap.connected)
            self.view.stream.print_status(f"tap on {places}{'; press Ctrl-C to stop' if self._live else ''}")
            if self.view.hides_routine and not self.view.filters_calls:
                self.view.stream.print_status("routine traffic, such as heartbeats, is hidden; --routine shows it")
            await self._read_all()
        except CoveyError as error:
            failure = error
            on_error(failure)
        except BrokenPipeError:
            self.view.output_failed = True
            raise
        finally:
            await self._finish()
        return failure

    def _new_tap(self, target: int | None) -> BrokerTap:
        selection = Selection(self.arguments, self.view, is_live=self._live)
        return BrokerTap(target, target or 0, selection, self.view.prefers_bodies)

    def _label(self, tap: BrokerTap) -> str:
        return "this node" if tap.target is None else f"node {self.view.node_names.node(tap.node)}"

    async def _refresh_names(self) -> None:
        if time.monotonic() >= self._next_names_fetch:
            self._next_names_fetch = time.monotonic() + NAMES_INTERVAL_SECONDS
            self.view.node_names.update(await fetch_names(self.session))

    async def _fetch_context(self) -> None:
        await self._refresh_names()
        untapped = self.view.nodes_to_ask - {0, *(tap.node for tap in self.taps)}
        self.view.nodes_to_ask.clear()
        await asyncio.gather(*(self._learn_programs(node, LIVE_HOLD_SECONDS) for node in untapped))
        await self.view.fetch_context(self._call_all)

    async def _learn_programs(self, node: int | None, timeout: float) -> None:
        """Ask a node's broker (None: the local one) which of its clients are which programs."""
        if status := await fetch_status(self.session.broker(node=node, timeout=timeout)):
            self.view.processes.add_status(status.node.number, status)

    def _stop_on_signals(self) -> None:
        task = asyncio.current_task()
        assert task is not None

        def stop() -> None:
            # A second Ctrl-C does not wait for the broker.
            if self.stop_requested.is_set():
                task.cancel()
            else:
                self.stop_requested.set()

        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, stop)

    async def _attach_all(self) -> None:
        """Attach to every member that is not offline. A live capture keeps trying those that it cannot reach."""
        errors: list[CoveyError] = []

        async def attach(tap: BrokerTap) -> None:
            try:
                await self._attach(tap, self.session.remaining_seconds)
            except CoveyError as error:
                errors.append(error)
                tap.outage, tap.gone = error, not (self._live and isinstance(error, OUTAGES))
                self.view.warn(f"warning: cannot tap {self._label(tap)}: {error.message}")
                return
            self.view.skews[tap.node] = round(tap.clock_offset * 1000, 1)
            if tap.clock_offset:
                offset = f"{tap.clock_offset * 1000:+.1f} ms"
                self.view.warn(f"{self._label(tap)} has a clock offset of {offset}; timestamps are adjusted")

        with polling(self.session.bus):  # The tap's own call is not what its user is looking for.
            nodes = await self.session.dcm().node_ls()
        self.view.node_names.update({node.number: node.name for node in nodes})
        if offline := [node.name for node in nodes if node.state == "offline"]:
            self.view.warn(f"warning: these nodes are left out, since they are offline: {', '.join(offline)}")
        taps = [self._new_tap(node.number) for node in nodes if node.state != "offline"]
        await asyncio.gather(*map(attach, taps))
        if errors and len(errors) == len(taps):
            raise errors[-1]
        self.taps = [tap for tap in taps if not tap.gone]

    async def _attach(self, tap: BrokerTap, timeout: float) -> TapAttached:
        """Attach to a broker, and measure its node's clock offset."""
        await self._narrow_filter(tap, timeout)
        upstream, before = tap.selection.upstream, time.time()
        if tap.tries_bodies and not upstream.get("payload"):
            upstream = {**upstream, "payload": True}
            if self.view.body_topics:
                upstream["payload_topics"] = list(self.view.body_topics)
        try:
            attached = await self.session.broker(node=tap.target, timeout=timeout).tap_attach(**upstream)
        except Denied:
            if not tap.tries_bodies:
                raise
            tap.tries_bodies = False
            attached = await self._attach(tap, timeout)
            if "trace" in upstream:
                self.view.warn(f"warning: finding an OpenTelemetry trace on {self._label(tap)} needs the admin role")
            return attached
        after = time.time()
        offset = attached.at - (before + after) / 2
        tap.clock_offset = 0.0 if tap.target is None or abs(offset) <= (after - before) / 2 else offset
        tap.last_response_at = after
        tap.switch_tap(attached.tap)
        if not self._live:
            tap.snapshot_at = attached.at - tap.clock_offset
        if attached.periods and attached.reach:
            self.view.report_short_history(self._label(tap), attached.periods)
        elif attached.periods and attached.periods.users < self.arguments["last"]:
            self.view.note_recent_start(self._label(tap), attached.periods)
        return attached

    async def _narrow_filter(self, tap: BrokerTap, timeout: float) -> None:
        """Spare a live tap's buffer the messages of clients that cannot be the programs that the filter names."""
        if self._live and tap.selection.names_programs:
            await self._learn_programs(tap.target, timeout)
            tap.selection.narrow_to_known_programs()

    async def _call_all[T](self, method: Callable[[BrokerMethods], Awaitable[T]]) -> dict[int, T]:
        """Call a method on the brokers that can be reached."""
        responses = {}

        async def call(tap: BrokerTap) -> None:
            with suppress(*OUTAGES):  # The tap's own task handles the outage.
                responses[tap.node] = await method(self.session.broker(node=tap.target, timeout=CALL_TIMEOUT_SECONDS))

        await asyncio.gather(*(call(tap) for tap in self.taps if tap.connected))
        return dict(sorted(responses.items()))

    async def _read_all(self) -> None:
        """Read all taps at once. The first exception ends them all, and is raised as itself."""
        try:
            async with asyncio.TaskGroup() as group:
                for tap in self.taps:
                    group.create_task(self._read(tap))
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None

    async def _read(self, tap: BrokerTap) -> None:
        while not self.stop_requested.is_set() and not tap.gone:
            try:
                if tap.outage:
                    await self._reconnect(tap)
                else:
                    await self._read_batch(tap)
            except CoveyError as error:
                await self._handle_error(tap, error)
                continue
            await self._fetch_context()
            if not self._live and not tap.counters.past:
                self._stop_waiting_for(tap)
                return

    async def _read_batch(self, tap: BrokerTap) -> None:
        response = await self._fetch(tap, FETCH_SECONDS if self._live else 0.0)
        self._process_response(tap, response)
        has_caught_up = self._live and bool(response.records) and not response.counters.waiting
        # The default buffer holds far more envelopes than arrive in a pause. Bodies, or a chosen size, may not fit.
        has_room = not tap.selection.upstream.get("payload") and "buffer" not in self.arguments
        if has_caught_up and has_room and not self.stop_requested.is_set():
            await asyncio.sleep(PAUSE_SECONDS)

    def _stop_waiting_for(self, tap: BrokerTap) -> None:
        self.timeline.add(tap.node, tap.selection.select([], math.inf), 0.0)
        self.timeline.remove_node(tap.node)

    async def _handle_error(self, tap: BrokerTap, error: CoveyError) -> None:
        """Decide whether to reconnect, to continue without this node, or to raise the error."""
        if self.view.output_failed:
            raise error
        self._stop_waiting_for(tap)
        if not (self._live and isinstance(error, (*OUTAGES, NotFound))):
            if len(self.taps) == 1:
                raise error
            self.view.warn(f"warning: the tap at {self._label(tap)} ended: {error.message}")
            tap.outage = error
            tap.gone = True
        elif tap.outage is None:
            tap.outage = error
            expired = type(error) is NotFound
            reason = "the tap stalled or its broker restarted" if expired else error.message
            self.view.warn(f"warning: lost the tap on {self._label(tap)}: {reason}; reconnecting")
        elif self._silent_seconds() > self.session.settings.timeout_or(GIVE_UP_SECONDS):
            raise error
        else:
            await asyncio.sleep(RETRY_SECONDS)

    def _silent_seconds(self) -> float:
        """Return the time since the last response of any broker."""
        return time.time() - max(tap.last_response_at for tap in self.taps)

    async def _reconnect(self, tap: BrokerTap) -> None:
        """Resume the tap if the broker still has it, or attach a new one, and report the gap."""
        assert tap.outage is not None
        since, response = tap.last_response_at, None
        if tap.tap:
            with suppress(NotFound):
                response = await self._fetch(tap, 0.0)
        if response is None:
            await self._attach(tap, CALL_TIMEOUT_SECONDS)
        gap = Gap(tap.node, since, time.time(), tap.outage.code, counted=response is not None)
        tap.outage = None
        self.timeline.restore_node(tap.node, tap.clock_offset)
        self.view.gap(gap)
        if response is not None:
            self._process_response(tap, response)

    async def _fetch(self, tap: BrokerTap, wait: float) -> TapBatch:
        broker = self.session.broker(node=tap.target, timeout=wait + CALL_TIMEOUT_SECONDS)
        return await broker.tap_next(tap=tap.tap, wait=wait)

    def _process_response(self, tap: BrokerTap, response: TapBatch) -> None:
        if not tap.node and self.session.bus.node.number:  # The tap began before the starting node knew its number.
            tap.node = self.session.bus.node.number
            self.timeline.rename_node(0, tap.node)
            self.view.home_node = tap.node
            self.view.node_names.update({tap.node: self.session.bus.node.name})
            self._next_names_fetch = 0.0
        records = tap.take(response)
        self.timeline.add(tap.node, records, 0.0 if tap.selection.is_holding else tap.complete_until(response))
        self._flush()

    def _flush(self) -> None:
        taps = {tap.node: tap for tap in self.taps}
        if self._live and (seconds := self.view.max_merge_seconds):
            for tap in self.taps:
                if not (tap.counters.waiting or tap.selection.is_holding):
                    self.timeline.add(tap.node, [], time.time() + tap.clock_offset - seconds)
        self.view.note_losses({tap.node: tap.incomplete_until for tap in self.taps})
        for record in self.timeline.pop_ready():
            if self.view.full:
                taps[record.node].beyond_count += 1
            else:
                taps[record.node].reported_lost += record.lost
                self.view.take(record)
        self.view.report_missed(0)
        # A call that was open in a snapshot may have been answered since, so time stops at the earliest snapshot.
        self.view.until(min(self.timeline.until, time.time(), *(tap.snapshot_at for tap in self.taps)))
        if self.view.full:
            self.stop_requested.set()

    async def _detach(self, tap: BrokerTap) -> TapBatch:
        return await self.session.broker(node=tap.target, timeout=CALL_TIMEOUT_SECONDS).tap_detach(tap=tap.tap)

    async def _finish(self) -> None:
        """Drain and detach the taps, then print the summary."""
        try:
            if not self.view.output_failed:
                # One after the other, a tap's lease could expire while another is drained.
                outcomes = await asyncio.gather(*map(self._close, self.taps), return_exceptions=True)
                for outcome in outcomes:
                    if outcome is not None:
                        raise outcome
        finally:  # Even if output has failed, free the broker's buffer at once.
            for tap in self.taps:
                if tap.connected:
                    with suppress(CoveyError):
                        await self._detach(tap)
            if not self.view.output_failed:
                self._print_summary()

    def _print_summary(self) -> None:
        for tap in self.taps:
            self._stop_waiting_for(tap)  # A second Ctrl-C may have interrupted its drain.
        self._flush()
        for tap in self.taps:
            tap.selection.add_counts(
                self.view.summary, tap.counters.passed, tap.counters.matched, tap.counters.sampled_out
            )
            unread, left_over = (tap.left_over, 0) if self.view.full else (0, tap.left_over)
            self.view.summary.unread += unread
            self.view.summary.dropped += tap.lost + left_over
            self.view.close(tap.node, tap.counters, tap.lost - tap.reported_lost, left_over)
        self.view.report_unreadable_bodies(sum(tap.selection.unreadable for tap in self.taps))
        if not self.view.summary.matched:
            self.view.report_recent_starts()
        self.view.end()
        self.view.report_unidentified_senders()
        if dropped := self.view.summary.dropped:
            self.view.warn(f"warning: the output is incomplete: the tap has dropped {format_count(dropped, 'message')}")

    async def _close(self, tap: BrokerTap) -> None:
        if tap.connected:
            try:
                await self._drain(tap)
                self._process_response(tap, await self._detach(tap))
            except CoveyError as error:
                tap.outage = error
                self.view.warn(f"warning: the tap at {self._label(tap)} ended: {error.message}")
        tap.gone = True
        if tap.outage and self._live and not self.view.output_failed:
            self.view.gap(Gap(tap.node, tap.last_response_at, time.time(), tap.outage.code, counted=False))
        self._stop_waiting_for(tap)

    def _drain_seconds(self, tap: BrokerTap) -> float:
        is_local = tap.target in (None, self.session.bus.node.number)
        has_chosen_buffer = "lease" in self.arguments
        return math.inf if is_local or has_chosen_buffer else REMOTE_DRAIN_SECONDS

    async def _drain(self, tap: BrokerTap) -> None:
        must_count_matches = tap.selection.active and self._live  # The broker's count includes what fails here.
        if self.view.full and not must_count_matches:
            return
        self._process_response(tap, await self._fetch(tap, 0))
        expected = tap.counters.matched - tap.counters.sampled_out
        deadline = time.monotonic() + self._drain_seconds(tap)
        # The broker's counters include responses lost in transit.
        while tap.counters.fetched + tap.counters.dropped < expected and time.monotonic() < deadline:
            await self._fetch_context()
            self._process_response(tap, await self._fetch(tap, 0))
