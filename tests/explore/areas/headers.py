"""Programs with headers and middleware, and the promise that no handler or event sees another request's headers.

Each request names in its body the *tenant* that its header must have. A request without a tenant has no such header.
"""

import asyncio
import itertools
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import AsyncExitStack, contextmanager, suppress
from contextvars import ContextVar

import covey

from explore.controller import FOREIGN_HEADERS, tenant_headers
from explore.sites import NODES
from explore.steps import step
from explore.world import Area, Unsettled, World

from . import apps, ledgers, queues

SERVICE = "tenants"
TOPIC = "tenants.served"
DURABLE_TOPICS = (apps.TOPIC, queues.TOPIC, *(f"{app}.committed" for app in ledgers.PARTNERS))
"""The events of other areas that covey marks with a header of its own."""

current_tenant: ContextVar[str | None] = ContextVar("current_tenant", default=None)


class Tenancy(covey.Middleware):
    """Gives a handler its tenant, and fails the requests that ask for that."""

    def __init__(self) -> None:
        self.open_messages = 0

    @contextmanager
    def outgoing(self, message: covey.Message) -> Iterator[None]:
        with self._wrap(message, "outgoing"):
            yield

    @contextmanager
    def incoming(self, message: covey.Message) -> Iterator[None]:
        current_tenant.set(message.headers.get("tenant", ""))
        with self._wrap(message, "incoming"):
            yield

    @contextmanager
    def _wrap(self, message: covey.Message, direction: str) -> Iterator[None]:
        if message.headers.get("refuse") == direction:
            raise covey.Refused("as requested")
        self.open_messages += 1
        try:
            yield
        finally:
            self.open_messages -= 1


class Headers(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._numbers = itertools.count()
        self._middleware = Tenancy()
        self._buses: dict[str, covey.Connection] = {}
        self._programs = AsyncExitStack()
        self._comparisons = 0

    async def set_up(self) -> None:
        self.world.stack.push_async_callback(self._programs.aclose)

    async def _start_programs(self) -> None:
        """Start a program on each running node that has none. Episodes without these steps are spared the cost."""
        for node in NODES:
            if node not in self._buses and self.world.site.is_running(node):
                with suppress(covey.CoveyError):
                    await self._start_program(node)

    async def _start_program(self, node: str) -> None:
        async def relay(request: covey.Request, tenant: str, hops: int) -> None:
            self._compare(f"a handler on {node}", request.headers, tenant_headers(tenant))
            await asyncio.sleep(0.01)
            if middleware and current_tenant.get() != tenant:
                self.world.report("foreign-context", f"the handler for {tenant!r} has {current_tenant.get()!r}")
            with suppress(covey.CoveyError):
                await bus.publish(TOPIC, "")
                with covey.headers(tenant_headers(tenant)):
                    await bus.publish(TOPIC, tenant)
                if hops:
                    await bus.call(SERVICE, "relay", tenant=tenant, hops=hops - 1, node="any")

        enter = self._programs.enter_async_context
        middleware = [self._middleware] if node in ("n1", "n2") else []
        bus = await enter(covey.connect(self.world.site.nodes[node].state, middleware=middleware))
        self._buses[node] = bus
        await enter(bus.serve(SERVICE, {"relay": relay}, shared="cluster", concurrency=500))
        self.world.spawn(self._read(await enter(bus.subscribe("*"))))
        if node == "n1":
            self.world.spawn(self._read(await enter(bus.subscribe(TOPIC, node="n3"))))

    async def _read(self, events: AsyncIterator[covey.Event]) -> None:
        with suppress(covey.CoveyError):
            async for event in events:
                expected = tenant_headers(event.body if event.topic == TOPIC else "")
                if event.topic in DURABLE_TOPICS:
                    expected = {"covey-durable": "1"}
                self._compare(f"the event {event.topic}", event.headers, expected)

    def _compare(self, place: str, headers: Mapping[str, str], expected: Mapping[str, str]) -> None:
        self._comparisons += 1
        if headers != expected:
            kind = "foreign-headers" if headers else "headers-lost"
            self.world.report(kind, f"{place} has {dict(headers)} instead of {expected}")

    def _next_tenant(self) -> str:
        number = next(self._numbers)
        return "" if number % 3 == 2 else f"tenant-{number}"

    @step("messages", weight=4, node=NODES, count=(1, 10, 100), hops=(0, 2), method=("call", "send"))
    async def request_with_headers(self, node: str, count: int, hops: int, method: str) -> None:
        """Begin concurrent requests, which handlers pass on `hops` times."""

        async def request(tenant: str) -> None:
            with suppress(covey.CoveyError), covey.headers(tenant_headers(tenant)):
                await getattr(self._buses[node], method)(SERVICE, "relay", tenant=tenant, hops=hops, node="any")

        await self._start_programs()
        for _ in range(count if node in self._buses else 0):
            self.world.spawn(request(self._next_tenant()))

    @step("messages", weight=2, direction=("outgoing", "incoming"))
    async def refuse_in_middleware(self, direction: str) -> None:
        """If the handler ran nevertheless, it would report the header as foreign."""
        await self._start_programs()
        if "n1" in self._buses:
            with suppress(covey.CoveyError), covey.headers({"refuse": direction}):
                await self._buses["n1"].call(SERVICE, "relay", tenant="", hops=0, node="n2")

    @step("messages", weight=3, node=NODES, target=NODES, count=(1, 6))
    async def act_with_headers(self, node: str, target: str, count: int) -> None:
        """Begin writes and actions, whose headers must reach neither covey's events nor the controller's polls."""

        async def act(bus: covey.Connection, tenant: str) -> None:
            with suppress(covey.CoveyError), covey.headers(tenant_headers(tenant)):
                await bus.resources.run("Sensor", target, "Bill", {"Tenant": tenant}, node=target)
                await bus.registry.put("/app/tenants/last", tenant)
                self.world.log.info("billed %r on %s", tenant, target)

        await self._start_programs()
        for _ in range(count if node in self._buses else 0):
            self.world.spawn(act(self._buses[node], self._next_tenant()))

    async def wind_down(self) -> None:
        with suppress(covey.CoveyError):
            await self._programs.aclose()
        self.world.log.info("compared the headers of %d messages", self._comparisons)

    async def unsettled(self) -> AsyncIterator[Unsettled]:
        for name, host in self.world.hosts.items():
            if host.has(FOREIGN_HEADERS):
                yield Unsettled("foreign-headers/controller", f"the controller on {name} got wrong headers", 0)
        if count := self._middleware.open_messages:
            yield Unsettled("leak/middleware", f"the middleware of {count} messages was never left")
