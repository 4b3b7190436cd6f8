"""Two apps that serve each other, and the promise that they lose no message without a word.

The *ledger* is this area's own record of what the apps have committed, handled and logged. It never asks covey.
"""

import asyncio
import logging
import math
import random
import re
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial

import covey

from explore.sites import SERVERS
from explore.steps import step
from explore.world import Area, Unsettled, World, cancel_all

from .faults import Faults

PARTNERS = {"till": "books", "books": "till"}
"""Each app, and the app whose durable events it handles."""

WORK_SECONDS = 0.2
"""The time between a method's commit and its durable event."""
TIMEOUTS_SECONDS = (0.05, 0.1, 0.25, 5)
TRAFFIC_INTERVAL_SECONDS = 0.5
FAULT_SECONDS = (0.5, 3, 8, 20)
PAUSES_SECONDS = (1, 3, 10)
READY_SECONDS = 30
"""How long a deployment waits for the new copy before it stops the old one anyway."""

_MISSED = re.compile(r"has missed (\d+) events of 'note\.\*'( \(estimated\))?")
_UNREACHABLE = re.compile(r"may have missed the last events of (.*?), because")


@dataclass
class Commit:
    """A run of a method. It `has_error` once covey has logged one for that run."""

    at: float
    has_event: bool = False
    has_error: bool = False


@dataclass
class Note:
    """A plain event."""

    node: str
    at: float


@dataclass
class Copy:
    """One run of an app. It owes an account of the notes between `ready_at` and `stopped_at`."""

    app: str
    node: str
    restarts: Counter[str]
    """How often each broker had been ended when the copy began, apart from an outage that had not ended."""
    task: asyncio.Task[None] = field(init=False)
    ready: asyncio.Event = field(default_factory=asyncio.Event)
    stop: asyncio.Event = field(default_factory=asyncio.Event)
    ready_at: float = math.inf
    stopped_at: float = math.inf
    handled: set[int] = field(default_factory=set)
    missed: int = 0
    """The sum of the losses in its log."""
    estimated_at: float = -math.inf
    """When it last logged a loss of unknown size."""
    unreachable: set[str] = field(default_factory=set)
    """The nodes whose last events it may have missed, as it logged when it stopped."""


_running_copy: ContextVar[Copy | None] = ContextVar("running_copy", default=None)
_running_commit: ContextVar[Commit | None] = ContextVar("running_commit", default=None)


class LogReader(logging.Handler):
    """Enters each line of covey's log under the method or the copy that has written it."""

    def emit(self, record: logging.LogRecord) -> None:
        commit, copy = _running_commit.get(), _running_copy.get()
        if commit and record.levelno >= logging.ERROR:
            commit.has_error = True
        if copy and (missed := _MISSED.search(record.getMessage())):
            copy.missed += int(missed[1])
            if missed[2]:
                copy.estimated_at = asyncio.get_running_loop().time()
        if copy and (unreachable := _UNREACHABLE.search(record.getMessage())):
            copy.unreachable.update(SERVERS if unreachable[1] == "all nodes" else unreachable[1].split(", "))


class Ledgers(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._commits: list[Commit] = []
        self._notes: list[Note] = []
        self._copies: list[Copy] = []
        self._current: dict[tuple[str, str], Copy] = {}
        """The newest copy of each app on each node."""
        self._traffic: list[asyncio.Task[None]] = []
        self._counts = Counter[str]()
        self._wound_down = False

    async def set_up(self) -> None:
        reader, logger = LogReader(logging.WARNING), logging.getLogger("covey")
        logger.addHandler(reader)
        self.world.stack.callback(logger.removeHandler, reader)

    # --- the apps ---

    def _make_app(self, copy: Copy) -> covey.App:
        app = covey.App(copy.app)

        @app.method
        async def commit(bus: covey.Connection) -> None:
            number = len(self._commits)
            self._commits.append(Commit(self.world.now()))
            _running_commit.set(self._commits[number])
            await asyncio.sleep(WORK_SECONDS)
            await bus.publish(f"{copy.app}.committed", number, durable=True)

        @app.event(f"{PARTNERS[copy.app]}.committed", queue=f"{copy.app}.inbox")
        async def confirm(number: int) -> None:
            self._commits[number].has_event = True

        @app.event("note.*")
        async def read(number: int) -> None:
            if number in copy.handled:
                self.world.report("app-note-repeated", f"{copy.app} on {copy.node} handled the note {number} twice")
            copy.handled.add(number)

        read.__qualname__ = f"{copy.app}-{len(self._copies)}@{copy.node}"  # It names the copy in the log.
        return app

    async def _run_copy(self, copy: Copy) -> None:
        _running_copy.set(copy)
        try:
            async with self._make_app(copy).running(self.world.site.nodes[copy.node].state):
                copy.ready_at = self.world.now()
                copy.ready.set()
                await copy.stop.wait()
        except covey.CoveyError as error:
            if not self.world.may_have_lost(self.world.now()):
                self.world.report("app-failed", f"{copy.app} on {copy.node} ended with {error.code}: {error}")
        finally:
            copy.stopped_at = min(copy.stopped_at, self.world.now())

    def _start_copy(self, app: str, node: str) -> Copy:
        restarts = self.world.area(Faults).restarts - Counter(self.world.disturbed.within(0))
        copy = self._current[app, node] = Copy(app, node, restarts)
        copy.task = self.world.spawn(self._run_copy(copy))
        self._copies.append(copy)
        return copy

    def _stop_copy(self, copy: Copy) -> None:
        copy.stopped_at = min(copy.stopped_at, self.world.now())
        copy.stop.set()
        if not copy.ready.is_set():
            copy.task.cancel()

    # --- their users ---

    async def _call(self, node: str, app: str, timeout: float) -> None:
        try:
            await self.world.buses[node].call(app, "commit", node="any", timeout=timeout)
        except covey.CoveyError as error:
            self._counts["calls that timed out" if isinstance(error, covey.Timeout) else "calls that failed"] += 1
        else:
            self._counts["calls that returned"] += 1

    async def _make_calls(self, node: str) -> None:
        rng = random.Random(node)
        while True:
            await self._call(node, rng.choice(list(PARTNERS)), rng.choice(TIMEOUTS_SECONDS))
            await asyncio.sleep(TRAFFIC_INTERVAL_SECONDS)

    async def _publish_notes(self, node: str) -> None:
        """Publish on one topic, and now and then on a new one, whose loss no sequence number reveals."""
        while True:
            await asyncio.sleep(TRAFFIC_INTERVAL_SECONDS)
            number = len(self._notes)
            self._notes.append(Note(node, self.world.now()))
            with suppress(covey.CoveyError):
                await self.world.buses[node].publish("note.usual" if number % 4 else f"note.n{number}", number)

    # --- steps ---

    @step("events", weight=2)
    async def run_two_apps(self) -> None:
        """Run both apps on three nodes, with callers that time out and with publishers, until the faults end."""
        if not self._copies:
            for node in SERVERS:
                for app in PARTNERS:
                    self._start_copy(app, node)
        if not self._traffic:
            users = (self._make_calls, self._publish_notes)
            self._traffic = [self.world.spawn(user(node)) for user in users for node in SERVERS]

    @step("events", weight=2, app=tuple(PARTNERS), node=SERVERS, overlap=(False, True))
    async def deploy_app(self, app: str, node: str, overlap: bool) -> None:
        """Replace a copy. With `overlap`, the new one is ready before the old one stops."""
        await self.run_two_apps()
        self._counts["deployments"] += 1
        old = self._current[app, node]
        if not overlap:
            self._stop_copy(old)
            await asyncio.wait([old.task], timeout=READY_SECONDS)
        with suppress(TimeoutError):
            await asyncio.wait_for(self._start_copy(app, node).ready.wait(), READY_SECONDS)
        self._stop_copy(old)

    @step("events", weight=0.3, seconds=(60,), restart=(False, True), seed=range(1000))
    async def disturb_two_apps(self, seconds: float, restart: bool, seed: int) -> None:
        """Let cuts, deployments and restarts overlap. Without restarts, every count of losses is checked exactly."""
        await self.run_two_apps()
        rng, until = random.Random(seed), self.world.now() + seconds
        faults = self.world.area(Faults)
        while self.world.now() < until:
            await asyncio.sleep(rng.choice(PAUSES_SECONDS))
            node, other = rng.sample(SERVERS, 2)
            duration = rng.choice(FAULT_SECONDS)
            deploy = partial(self.deploy_app, rng.choice(list(PARTNERS)), node, rng.random() < 0.5)
            cuts = [partial(faults.isolate, node, duration), partial(faults.cut_link, node, other, True, duration)]
            restarts = [partial(faults.stop_daemon, node, duration), partial(faults.lose_power, node, duration)]
            (action,) = rng.choices([deploy, *cuts, *restarts], weights=(8, 3, 2, restart, restart))
            self.world.log.info("%s%s", action.func.__name__, action.args)
            self._counts["cuts"] += action in cuts
            self._counts["restarts"] += action in restarts
            await action()

    # --- settling ---

    async def repair(self) -> None:
        """End the traffic, and keep the apps running for the remaining events. At last, remove their queues."""
        await cancel_all(self._traffic)
        self._traffic = []
        for (app, node), copy in list(self._current.items()):
            if self._wound_down:
                queue = f"{app}.inbox"
                await self.world.query("covey-queue", "unsubscribe", queue=queue, topic=f"{PARTNERS[app]}.committed")
                await self.world.query("covey-queue", "remove", queue=queue)
            elif copy.task.done():
                self._start_copy(app, node)

    async def wind_down(self) -> None:
        self._wound_down = True
        if self._copies:
            for copy in self._copies:
                self._stop_copy(copy)
            await asyncio.wait([copy.task for copy in self._copies])
            self.world.log.info("the ledger: %s", self._summarize())

    async def unsettled(self) -> AsyncIterator[Unsettled]:
        if self._wound_down:
            return
        silent = [
            number
            for number, commit in enumerate(self._commits)
            if not (commit.has_event or commit.has_error or self.world.may_have_lost(commit.at))
        ]
        if silent:
            yield Unsettled("commit-without-event", f"{len(silent)} commits have no event and no error: {silent[:20]}")
        for copy in self._copies:
            lost = self._find_countable(copy)
            if len(lost) > copy.missed:
                state = "stopped" if copy.stop.is_set() else "running"
                notes = [f"{self._notes[number].node} at {self._notes[number].at:.1f}" for number in lost[-5:]]
                detail = (
                    f"{copy.app} on {copy.node}, ready from {copy.ready_at:.1f} to {copy.stopped_at:.1f}, logged"
                    f" {copy.missed} notes as missed, but has not handled {len(lost)}; the last are of {notes}"
                )
                yield Unsettled(f"app-note-lost/{state}", detail, 60)

    def _find_unhandled(self, copy: Copy) -> list[int]:
        owed = (number for number, note in enumerate(self._notes) if copy.ready_at < note.at < copy.stopped_at)
        return [number for number in owed if number not in copy.handled]

    def _find_countable(self, copy: Copy) -> list[int]:
        """Return the unhandled notes, except those that no broker could count, if the copy has logged as much."""
        restarted = self.world.area(Faults).restarts - copy.restarts
        last_handled = {self._notes[number].node: number for number in sorted(copy.handled)}
        countable = []
        for number in self._find_unhandled(copy):
            note = self._notes[number]
            is_estimated = note.node in restarted and copy.estimated_at >= note.at
            is_cut_off = note.node in copy.unreachable and number > last_handled.get(note.node, -1)
            if not (is_estimated or is_cut_off or self.world.may_have_lost(note.at)):
                countable.append(number)
        return countable

    def _summarize(self) -> dict[str, int]:
        return {
            **self._counts,
            "commits": len(self._commits),
            "with an event": sum(commit.has_event for commit in self._commits),
            "with only an error": sum(commit.has_error and not commit.has_event for commit in self._commits),
            "notes": len(self._notes),
            "copies": len(self._copies),
            "handled": sum(len(copy.handled) for copy in self._copies),
            "not handled": sum(len(self._find_unhandled(copy)) for copy in self._copies),
            "countable": sum(len(self._find_countable(copy)) for copy in self._copies),
            "logged as missed": sum(copy.missed for copy in self._copies),
        }
