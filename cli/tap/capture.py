"""Attaches taps to one or more brokers, reconnects them, and merges their records into a view."""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from ...errors import (
    BadArguments,
    ConnectionLost,
    CoveyError,
    NoService,
    NotFound,
    Overloaded,
    ServiceDied,
    Timeout,
    Unreachable,
)
from ..core.node_names import node_number
from ..core.output import print_error
from ..core.session import Session
from .body_filter import BodyFilter
from .broker_tap import BrokerTap
from .timeline import Timeline
from .view import Gap, View

FETCH_SECONDS = 0.5
"""Long-poll duration. Ctrl-C waits for the current poll, so that no fetched record is lost."""

CALL_SECONDS = 10.0
RETRY_SECONDS = 0.2

GIVE_UP_SECONDS = 300.0
"""Default for --timeout: a live capture fails once no broker has responded for this long."""

_OUTAGES = (ConnectionLost, Unreachable, Timeout, NoService, ServiceDied, Overloaded)
_BUFFERING = ("buffer", "lease")
"""Arguments that the brokers of the first release reject."""


class Capture:
    """A capture. `wanted` holds the `bus.tap_attach` arguments; with `last`, it ends after the past messages.

    The filter may also refer to the body, which requires the admin role.
    """

    def __init__(self, session: Session, view: View, wanted: Mapping[str, Any]) -> None:
        self.session = session
        self.view = view
        self.wanted = wanted
        self.readers: list[BrokerTap] = []
        self.timeline = Timeline({})
        self.enough = asyncio.Event()
        self._live = "last" not in wanted

    async def run(self, node: str | None, duration: float | None) -> int:
        """Capture on a node (None: the local node; or `all`) until stopped, and return the exit code."""
        await self.attach(node)
        self._stop_at_signals()
        if duration is not None:
            asyncio.get_running_loop().call_later(duration, self.enough.set)
        problem = await self.follow(lambda why: print_error(why, as_json=self.view.stream.form == "json"))
        return problem.exit_code if problem else 0

    async def attach(self, node: str | None) -> None:
        """Attach the taps; raises the error that prevents all of them."""
        if node == "all":
            await self._attach_all()
        else:
            number = None if node is None else await node_number(self.session, node)
            self.readers = [BrokerTap(number, number or 0, BodyFilter(self.wanted))]
            made = await self._attach(self.readers[0], self.session.remaining_seconds)
            self.readers[0].node = number or made["node"]
        self.timeline = Timeline({reader.node: reader.ahead for reader in self.readers})
        for reader in self.readers:
            if reader.down:
                self.timeline.gone(reader.node)

    async def follow(self, failed: Callable[[CoveyError], object]) -> CoveyError | None:
        """Feed the view until `enough` is set, then detach. An error goes to `failed` first, and is returned."""
        problem = None
        try:
            await self.view.prepare(self._ask_all)
            places = ", ".join(reader.place for reader in self.readers if reader.connected)
            self.view.stream.remark(f"tap on {places}{'; press Ctrl-C to stop' if self._live else ''}")
            async with asyncio.TaskGroup() as group:
                for reader in self.readers:
                    group.create_task(self._read(reader))
        except* CoveyError as several:
            assert isinstance(several.exceptions[0], CoveyError)
            problem = several.exceptions[0]
            failed(problem)
        except* BrokenPipeError:
            self.view.broken = True
            raise BrokenPipeError from None
        finally:
            await self._finish()
        return problem

    def _stop_at_signals(self) -> None:
        task = asyncio.current_task()
        assert task is not None

        def stop() -> None:
            # the second Ctrl-C does not wait for the broker
            task.cancel() if self.enough.is_set() else self.enough.set()

        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, stop)

    async def _attach_all(self) -> None:
        """Attach to every member that is not offline. A live capture keeps trying those that it cannot reach."""
        problems: list[CoveyError] = []

        async def attach(reader: BrokerTap) -> None:
            try:
                await self._attach(reader, self.session.remaining_seconds)
            except CoveyError as why:
                problems.append(why)
                reader.down, reader.gone = why, not (self._live and isinstance(why, _OUTAGES))
                self.view.warn(f"warning: cannot tap {reader.place}: {why.message}")
                return
            self.view.skews[reader.node] = round(reader.ahead * 1000, 1)
            if reader.ahead:
                offset = f"{reader.ahead * 1000:+.1f} ms"
                self.view.warn(f"{reader.place} has a clock offset of {offset}; timestamps are adjusted")

        numbers = [int(one["number"]) for one in await self.session.call("dcm", "node_ls") if one["state"] != "offline"]
        readers = [BrokerTap(number, number, BodyFilter(self.wanted)) for number in numbers]
        await asyncio.gather(*map(attach, readers))
        if problems and len(problems) == len(readers):
            raise problems[-1]
        self.readers = [reader for reader in readers if not reader.gone]

    async def _attach(self, reader: BrokerTap, timeout: float) -> dict[str, Any]:
        """Give a reader a new tap, and measure the node's clock offset."""
        arguments, before = reader.bodies.upstream, time.time()
        try:
            made: dict[str, Any] = await self.session.call_with_timeout(
                "bus", "tap_attach", timeout, node=reader.asked, **arguments
            )
        except BadArguments:
            if "buffer" not in arguments:
                raise
            self.view.warn(f"warning: {reader.place} runs an older release, whose tap buffer cannot be resized")
            reader.bodies.upstream = {name: value for name, value in arguments.items() if name not in _BUFFERING}
            return await self._attach(reader, timeout)
        after = time.time()
        ahead = made.get("at", after) - (before + after) / 2
        reader.ahead = 0.0 if reader.asked is None or abs(ahead) <= (after - before) / 2 else ahead
        reader.heard_at = after
        reader.replace(made["tap"])
        return made

    async def _ask_all(self, verb: str) -> dict[int, Any]:
        """Call a method on the brokers that can be reached."""
        answers = {}
        for reader in self.readers:
            if reader.connected:
                with suppress(*_OUTAGES):  # the reader's own task handles it
                    answers[reader.node] = await self.session.call_with_timeout(
                        "bus", verb, CALL_SECONDS, node=reader.asked
                    )
        return answers

    async def _read(self, reader: BrokerTap) -> None:
        while not self.enough.is_set() and not reader.gone:
            try:
                if reader.down:
                    await self._reconnect(reader)
                else:
                    self._take(reader, await self._fetch(reader, FETCH_SECONDS if self._live else 0.0))
            except CoveyError as problem:
                await self._failed(reader, problem)
                continue
            await self.view.prepare(self._ask_all)
            if not self._live and not reader.counters.get("past"):
                self.timeline.gone(reader.node)
                return

    async def _failed(self, reader: BrokerTap, problem: CoveyError) -> None:
        """Decide whether to reconnect, to continue without this node, or to raise the error."""
        if self.view.broken:
            raise problem
        self.timeline.gone(reader.node)
        if not (self._live and isinstance(problem, (*_OUTAGES, NotFound))):
            if len(self.readers) == 1:
                raise problem
            self.view.warn(f"warning: the tap at {reader.place} ended: {problem.message}")
            reader.gone = True
        elif reader.down is None:
            reader.down = problem
            expired = type(problem) is NotFound
            what = "the tap stalled or its broker restarted" if expired else problem.message
            self.view.warn(f"warning: lost the tap on {reader.place}: {what}; reconnecting")
        elif time.time() - max(one.heard_at for one in self.readers) > self.session.settings.timeout_or(
            GIVE_UP_SECONDS
        ):
            raise problem
        else:
            await asyncio.sleep(RETRY_SECONDS)

    async def _reconnect(self, reader: BrokerTap) -> None:
        """Resume the tap if the broker still has it, or attach a new one, and report the gap."""
        assert reader.down is not None
        since, answer = reader.heard_at, None
        if reader.tap:
            with suppress(NotFound):
                answer = await self._fetch(reader, 0.0)
        if answer is None:
            await self._attach(reader, CALL_SECONDS)
        gap = Gap(reader.node, since, time.time(), reader.down.code, counted=answer is not None)
        reader.down = None
        self.timeline.back(reader.node, reader.ahead)
        self.view.gap(gap)
        if answer is not None:
            self._take(reader, answer)

    async def _fetch(self, reader: BrokerTap, wait: float) -> dict[str, Any]:
        arguments = {"tap": reader.tap, "wait": wait}
        return dict(
            await self.session.call_with_timeout("bus", "tap_next", wait + CALL_SECONDS, node=reader.asked, **arguments)
        )

    def _take(self, reader: BrokerTap, answer: dict[str, Any]) -> None:
        records = reader.take(answer)
        more = reader.counters["waiting"] or reader.counters.get("past")
        self.timeline.add(reader.node, records, 0.0 if more else answer.get("at", 0.0))
        self._show()

    def _show(self) -> None:
        readers = {reader.node: reader for reader in self.readers}
        for record in self.timeline.ready():
            if self.view.full:
                readers[record.node].unshown += 1
            else:
                readers[record.node].told_lost += record.lost
                self.view.take(record)
        self.view.until(min(self.timeline.until, time.time()))
        if self.view.full:
            self.enough.set()

    async def _detach(self, reader: BrokerTap) -> dict[str, Any]:
        return dict(await self.session.call_with_timeout("bus", "tap_detach", 5, node=reader.asked, tap=reader.tap))

    async def _finish(self) -> None:
        """Drain and detach the taps, then print the summary."""
        try:
            if not self.view.broken:
                for reader in self.readers:
                    await self._close(reader)
        finally:  # when output has failed, free the broker's buffer at once
            for reader in self.readers:
                if reader.connected:
                    with suppress(CoveyError):
                        await self._detach(reader)
        if self.view.broken:
            return
        self._show()
        for reader in self.readers:
            counts = (reader.counters.get(name, 0) for name in ("passed", "matched", "sampled_out"))
            reader.bodies.count(self.view.account, *counts)
            self.view.account.dropped += reader.lost + reader.unwanted
            self.view.close(reader.node, reader.counters, reader.lost - reader.told_lost, reader.unwanted)
        self.view.untested(sum(reader.bodies.unreadable for reader in self.readers))
        self.view.end()

    async def _close(self, reader: BrokerTap) -> None:
        if reader.connected:
            try:
                await self._drain(reader)
                self._take(reader, await self._detach(reader))
            except CoveyError as problem:
                reader.down = problem
                self.view.warn(f"warning: the tap at {reader.place} ended: {problem.message}")
        reader.gone = True
        if reader.down and self._live and not self.view.broken:
            self.view.gap(Gap(reader.node, reader.heard_at, time.time(), reader.down.code, counted=False))
        self.timeline.gone(reader.node)

    async def _drain(self, reader: BrokerTap) -> None:
        if self.view.full and not (reader.bodies.active and self._live):  # only a body tells whether it matches
            return
        self._take(reader, await self._fetch(reader, 0))
        until = reader.counters["matched"] - reader.counters.get("sampled_out", 0)
        while reader.counters["fetched"] + reader.counters["dropped"] < until:  # whatever was lost on the way
            await self.view.prepare(self._ask_all)
            self._take(reader, await self._fetch(reader, 0))
