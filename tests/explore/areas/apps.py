"""Copies of an app, and the promises that each queue gets an accepted order, and that each slot has one run."""

import asyncio
import math
from collections import defaultdict
from collections.abc import AsyncIterator
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from time import sleep

import covey

from explore.sites import NODES
from explore.steps import step
from explore.world import GRACE_SECONDS, Area, Unsettled, World, cancel_all

APP = "kiosk"
TOPIC = "kiosk.ordered"
EVENT_QUEUES = ("kiosk.packing", "kiosk.mail")
SCHEDULED_QUEUE = "kiosk.report"
SLOT_SECONDS = 10
PATIENCE_SECONDS = 1.0


class Apps(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._copies: list[asyncio.Task[None]] = []
        self._ready_since: dict[object, float] = {}
        """When each running copy became ready."""
        self._order_count = 0
        self._accepted: dict[int, float] = {}
        """When each acknowledged order was placed."""
        self._late_orders: dict[int, Future[covey.CoveyError | None]] = {}
        """The outcome of each publish that a late method has begun or is about to begin."""
        self._handled: dict[str, set[int]] = defaultdict(set)
        self._slot_runs: dict[int, float] = {}
        """When each slot last ran. A slot's number is its time divided by the interval."""
        self._is_used = False
        self._wound_down = False

    # --- the app ---

    def _make_app(self) -> covey.App:
        app = covey.App(APP)

        @app.method
        async def order(number: int, bus: covey.Connection) -> None:
            await bus.publish(TOPIC, number, durable=True, id=str(number))

        app.method(self.order_late_async)
        if self.world.site.kind == "daemons":  # A blocking client's thread does not follow the virtual clock.
            app.method(self.order_late)
        for queue in EVENT_QUEUES:
            app.event(TOPIC, queue=queue)(partial(self._handle_order, queue))
        app.job(SCHEDULED_QUEUE, every=SLOT_SECONDS)(self._run_slot)
        return app

    def order_late(self, number: int, bus: covey.SyncConnection) -> None:
        outcome = self._late_orders[number] = Future()
        outcome.set_running_or_notify_cancel()
        sleep(2 * PATIENCE_SECONDS)
        try:
            bus.publish(TOPIC, number, durable=True, id=str(number))
        except covey.CoveyError as error:
            outcome.set_result(error)
        else:
            outcome.set_result(None)

    async def order_late_async(self, number: int, bus: covey.Connection) -> None:
        outcome = self._late_orders[number] = Future()
        outcome.set_running_or_notify_cancel()
        try:
            await asyncio.sleep(2 * PATIENCE_SECONDS)
            await bus.publish(TOPIC, number, durable=True, id=str(number))
        except covey.CoveyError as error:
            outcome.set_result(error)
        except asyncio.CancelledError:
            outcome.set_result(covey.Cancelled("the method was cancelled"))
            raise
        else:
            outcome.set_result(None)

    async def _handle_order(self, queue: str, number: int) -> None:
        await asyncio.sleep(1)
        self._handled[queue].add(number)

    async def _run_slot(self, job: covey.RunningJob) -> None:
        slot = round(float(job.id.rpartition(":")[2]) / SLOT_SECONDS)
        if slot in self._slot_runs and self._is_undisturbed_since(self._slot_runs[slot]):
            self.world.report("slot-repeated", f"{job.id} ran again without a fault")
        self._slot_runs[slot] = self.world.now()
        is_after_gap = slot - 1 not in self._slot_runs
        if is_after_gap and self._has_served_for(2 * SLOT_SECONDS):
            self.world.report("slot-skipped", f"the slot before {job.id} had no run, although a copy was running")

    def _is_undisturbed_since(self, time: float) -> bool:
        since = time - GRACE_SECONDS
        return self.world.is_calm_since(since) and not self.world.may_have_lost(time)

    def _has_served_for(self, seconds: float) -> bool:
        """Whether a copy has been ready for that long, without a fault."""
        since = self.world.now() - seconds
        return min(self._ready_since.values(), default=math.inf) <= since and self._is_undisturbed_since(since)

    async def _run_copy(self, node: str) -> None:
        copy = object()
        try:
            async with self._make_app().running(self.world.site.nodes[node].state):
                self._ready_since[copy] = self.world.now()
                try:
                    await asyncio.Future()
                finally:
                    del self._ready_since[copy]
        except covey.CoveyError as error:
            if not self.world.may_have_lost(self.world.now()):
                self.world.report("app-failed", f"the copy on {node} ended with {error.code}: {error}")

    # --- steps ---

    @step("locks", weight=3, node=NODES)
    async def start_app(self, node: str) -> None:
        self._is_used = True
        self._copies.append(self.world.spawn(self._run_copy(node)))

    @step("locks")
    async def stop_app(self) -> None:
        await cancel_all(self._copies[:1])
        del self._copies[:1]

    @step("locks", weight=3, node=NODES, count=(1, 8))
    async def order_from_app(self, node: str, count: int) -> None:
        """Place orders in the background, one each second. Start a copy if there is none."""
        if not self._copies:
            await self.start_app(node)
        self.world.spawn(self._place_orders(node, count))

    async def _place_orders(self, node: str, count: int) -> None:
        for _ in range(count):
            await asyncio.sleep(1)
            self._order_count += 1
            number, placed_at = self._order_count, self.world.now()
            was_served = self._has_served_for(1)
            try:
                await self.world.buses[node].call(APP, "order", node="any", number=number)
            except covey.CoveyError as error:
                if was_served and self._ready_since and self._is_undisturbed_since(placed_at):
                    self.world.report("order-refused", f"a call of the app on {node} failed with {error.code}")
            else:
                self._accepted[number] = placed_at

    @step("locks", weight=2, site="daemons", node=NODES, how=("timeout", "cancellation"))
    async def order_and_give_up(self, node: str, how: str) -> None:
        """Call a plain method that publishes only after its caller has given up. Start a copy if there is none."""
        if not self._copies:
            await self.start_app(node)
        self.world.spawn(self._place_late_order(node, how, "order_late"))

    @step("locks", weight=2, node=NODES, how=("timeout", "cancellation"))
    async def order_async_and_give_up(self, node: str, how: str) -> None:
        """Like `order_and_give_up`, with an async method."""
        if not self._copies:
            await self.start_app(node)
        self.world.spawn(self._place_late_order(node, how, "order_late_async"))

    async def _place_late_order(self, node: str, how: str, method: str) -> None:
        bus = self.world.buses[node]
        with suppress(covey.CoveyError):
            await bus.wait_for_service(APP, node="any")
        self._order_count += 1
        number, placed_at = self._order_count, self.world.now()
        with suppress(covey.CoveyError, TimeoutError):
            async with asyncio.timeout(PATIENCE_SECONDS if how == "cancellation" else None):
                timeout = PATIENCE_SECONDS if how == "timeout" else None
                await bus.call(APP, method, node="any", number=number, timeout=timeout)
        if number not in self._late_orders:
            return
        error = await asyncio.wrap_future(self._late_orders[number])
        if error is None:
            self._accepted[number] = placed_at
        elif self._is_undisturbed_since(placed_at):
            self.world.report("late-event-lost", f"after its caller's {how}, {method} could not publish: {error}")

    # --- settling ---

    async def repair(self) -> None:
        """Keep a copy running for the remaining jobs. After the last copy, remove its queues as an operator would."""
        if not self._is_used:
            return
        if self._wound_down:
            for queue in (*EVENT_QUEUES, SCHEDULED_QUEUE):
                await self.world.query("covey-queue", "unsubscribe", queue=queue, topic=TOPIC)
                await self.world.query("covey-queue", "remove", queue=queue)
        elif all(copy.done() for copy in self._copies):
            await self.start_app(NODES[0])

    async def wind_down(self) -> None:
        await cancel_all(self._copies)
        self._wound_down = True

    async def unsettled(self) -> AsyncIterator[Unsettled]:
        if not self._is_used or self._wound_down:
            return
        expected = {number for number, placed_at in self._accepted.items() if not self.world.may_have_lost(placed_at)}
        for queue in EVENT_QUEUES:
            if missing := expected - self._handled[queue]:
                yield Unsettled("app-event-lost", f"{queue} has not handled the orders {sorted(missing)}")
        if max(self._slot_runs.values(), default=-math.inf) < self.world.now() - 2 * SLOT_SECONDS:
            yield Unsettled("schedule-stopped", "the app's schedule has not run for two slots")
