"""A worker that stops answering, and the promise that its calls go to another one until it answers again."""

import asyncio
from contextlib import aclosing, suppress
from pathlib import Path
from typing import Any

import covey
from covey.bus import codec
from covey.bus.messages import BACKLOG, HELLO, Envelope, Hello, Kind, WorkerOptions
from covey.bus.transport.ipc import IpcConnection

from explore.sites import NODES
from explore.steps import step
from explore.world import Area

SERVICE = "fragile"

REACTION_SECONDS = 8.0
"""How long the brokers may take to notice that a worker has stopped answering, or that it answers again."""


class HungWorker:
    """A worker that ignores its messages until it resumes. Blocking the loop would also stop inline nodes."""

    def __init__(self, state: Path) -> None:
        self._unread: list[Envelope] = []
        self._is_hung = True
        self._connection = IpcConnection(
            state / "run/bus.sock", self._receive, lambda: None, lambda: None, lambda: None
        )

    async def register(self, balanced: bool) -> None:
        await asyncio.wait_for(self._connection.connected.wait(), REACTION_SECONDS)
        workers = {SERVICE: WorkerOptions(balanced=balanced)}
        hello = Hello(services=(SERVICE,), shared=(SERVICE,), workers=workers, accepts=(BACKLOG,))
        self._send(Envelope(Kind.CONTROL, topic=HELLO), hello)

    def resume(self) -> None:
        self._is_hung = False
        for envelope in self._unread:
            self._answer(envelope)

    async def aclose(self) -> None:
        await self._connection.close()

    def _receive(self, frame: bytes, _body: Any) -> None:
        envelope = codec.decode_envelope(frame)
        if self._is_hung:
            self._unread.append(envelope)
        else:
            self._answer(envelope)

    def _answer(self, envelope: Envelope) -> None:
        if envelope.kind is Kind.REQUEST:
            self._send(Envelope(Kind.REPLY, envelope.ids, destination=envelope.source, topic=envelope.topic), "resumed")
        elif envelope.topic == BACKLOG:
            self._send(envelope, {})

    def _send(self, envelope: Envelope, body: object) -> None:
        self._connection.put(codec.encode_envelope(envelope), codec.encode(body))


class HungWorkers(Area):
    @step("messages", weight=2, node=NODES, healthy=NODES, caller=NODES, balanced=(False, True))
    async def hang_worker(self, node: str, healthy: str, caller: str, balanced: bool) -> None:
        """Call a service that has a hung worker on `node`, and another one on `healthy`."""
        world = self.world
        started_at = world.now()
        problems = {}
        with suppress(covey.CoveyError, TimeoutError):  # One of the nodes is down.
            async with (
                covey.connect(world.site.nodes[healthy].state) as bus,
                bus.serve(SERVICE, {"run": lambda: "healthy"}, shared="cluster" if balanced else True),
                aclosing(HungWorker(world.site.nodes[node].state)) as worker,
            ):
                await worker.register(balanced)
                await asyncio.sleep(REACTION_SECONDS)
                if (outcomes := await self._call(caller)) != {"healthy"}:
                    problems["hung-worker-called"] = f"calls on {caller} ended with {outcomes}"
                findings = await bus.call("dcm", "doctor", timeout=30)
                if not any(finding["code"] == "doctor.unresponsive" for finding in findings):
                    problems["hung-worker-unreported"] = f"doctor does not name the worker on {node}"
                worker.resume()
                await asyncio.sleep(REACTION_SECONDS)
                if "resumed" not in await self._call(node):
                    problems["resumed-worker-unused"] = f"the worker on {node} answers again, but gets no calls"
        if world.is_calm_since(started_at - 60):
            for kind, detail in problems.items():
                world.report(kind, detail)

    async def _call(self, node: str) -> set[str]:
        """Return the results and the error codes of a few calls."""
        outcomes = set()
        for _ in range(4):
            try:
                outcomes.add(await self.world.buses[node].call(SERVICE, "run", node="any", timeout=5))
            except covey.CoveyError as error:
                outcomes.add(error.code)
        return outcomes
