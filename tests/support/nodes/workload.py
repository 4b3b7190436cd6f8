"""An app with clients on every node, and the checks that the others do not notice a node's planned stop."""

import asyncio
import itertools
import json
import threading
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import covey

from support.ha.alerts import Alerts
from support.waiting import TIMEOUT_SECONDS, block_until

KINDS = ("call", "write", "lock", "job", "event")
SLOT_SECONDS = 5


@dataclass
class Attempt:
    """One operation of the client on `node`. A job or an event has `ended` when a worker starts it."""

    kind: str
    node: str
    target: str
    started: float
    ended: float | None = None
    error: str = ""


class Workload:
    """Runs in a thread for the duration of the context. `states` has each node's state directory by name."""

    def __init__(self, states: Mapping[str, Path], interval: float) -> None:
        self.attempts: list[Attempt] = []
        self.slots: set[int] = set()
        self._states = states
        self._interval = interval
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._run()), daemon=True)

    def __enter__(self) -> Workload:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()
        self._thread.join(TIMEOUT_SECONDS)  # An app whose node has stopped waits for its return.

    def wait_for_progress(self, *nodes: str) -> None:
        """Wait until these nodes have completed each kind of operation that they start from now on."""
        first = len(self.attempts)
        expected = {(kind, node, node) for kind in KINDS for node in nodes}
        expected |= {("call", node, target) for node in nodes for target in nodes}

        def has_progressed() -> bool:
            done = (each for each in self.attempts[first:] if each.ended and not each.error)
            return expected <= {(each.kind, each.node, each.target) for each in done}

        block_until(has_progressed, f"each kind of operation on {', '.join(nodes)}")

    def judge(self, since: float, leaving: str) -> dict[str, float]:
        """Require that nothing has failed among the other nodes. Return the longest duration of each kind."""
        attempts = [each for each in self.attempts if each.started >= since and leaving not in (each.node, each.target)]
        block_until(lambda: all(each.ended for each in attempts), "the operations that were started")
        assert [each for each in attempts if each.error] == []
        return {kind: max(each.ended - each.started for each in attempts if each.kind == kind) for kind in KINDS}

    def find_missed_slots(self, since: float) -> list[int]:
        """Wait for the schedule's next run, and return the slots after the Unix time `since` that have not run."""
        now = time.time()
        block_until(lambda: max(self.slots.copy(), default=0) > now, "the schedule's next run")
        first = SLOT_SECONDS * (int(since // SLOT_SECONDS) + 1)
        return [slot for slot in range(first, int(now), SLOT_SECONDS) if slot not in self.slots]

    async def _run(self) -> None:
        await asyncio.gather(*map(self._run_node, self._states))

    def _build_app(self) -> covey.App:
        app = covey.App("workload")

        @app.method
        async def echo() -> None:
            pass

        async def note_start(number: int) -> None:
            attempt = self.attempts[number]
            attempt.ended = attempt.ended or time.monotonic()

        app.job("jobs", concurrency=4)(note_start)
        app.event("workload.happened", queue="events", concurrency=4)(note_start)

        @app.job("slots", every=SLOT_SECONDS)
        async def note_slot(job: covey.Job) -> None:
            self.slots.add(round(float(job.id.rpartition(":")[2])))

        return app

    async def _run_node(self, node: str) -> None:
        async with self._build_app().running(self._states[node]) as bus, asyncio.TaskGroup() as tasks:

            async def take_lock(number: int) -> None:
                async with bus.lock(f"brief-{number}"):
                    pass

            async def call(target: str, number: int) -> None:
                await bus.call("workload", "echo", node=target)

            operations = [
                *(("call", target, partial(call, target)) for target in self._states),
                ("write", node, lambda number: bus.registry.put(f"/app/{node}", number)),
                ("lock", node, take_lock),
                ("job", node, bus.queue("jobs").put),
                ("event", node, lambda number: bus.publish("workload.happened", number, durable=True)),
            ]
            clients = [tasks.create_task(self._repeat(node, *each)) for each in operations]
            clients.append(tasks.create_task(self._hold_lock(bus, node)))
            await asyncio.to_thread(self._stopping.wait)
            for client in clients:
                client.cancel()

    async def _repeat(self, node: str, kind: str, target: str, operation: Callable[[int], Awaitable[object]]) -> None:
        while True:
            attempt = Attempt(kind, node, target, time.monotonic())
            self.attempts.append(attempt)
            try:
                await operation(len(self.attempts) - 1)
            except covey.CoveyError as error:
                attempt.error = repr(error)
            if attempt.error or kind not in ("job", "event"):
                attempt.ended = time.monotonic()
            await asyncio.sleep(self._interval)

    async def _hold_lock(self, bus: covey.Connection, node: str) -> None:
        """Hold a lock all the time. Its loss counts as a failed attempt."""
        for number in itertools.count():
            try:
                async with bus.lock(f"held-{node}-{number}"):
                    await asyncio.Event().wait()
            except covey.CoveyError as error:
                self.attempts.append(Attempt("lock", node, node, time.monotonic(), time.monotonic(), repr(error)))
            await asyncio.sleep(self._interval)


def critical_alerts(alerts: Alerts) -> list[str]:
    """Describe every critical alert that has fired so far."""
    sent = map(json.loads, alerts.path.read_text().split("\n")[:-1])
    fired = (each for each in sent if (each["state"], each["severity"]) == ("fired", "critical"))
    return [f"{each['condition']} {each['key']} at {each['at']}: {each['values']}" for each in fired]
