"""A call survives a second change of primary that arrives while its first attempt is being abandoned."""

import asyncio
from typing import Any

from covey.bus.machine import Address, Received
from covey.bus.messages import Role
from covey.bus.rpc.services.service import Request
from covey.components.registry import messages
from covey.components.registry.messages import Leading
from covey.components.registry.runtime.forwarding import RequestRouter


class FakeBus:
    """Nodes 1 and 2 hang, node 3 answers."""

    def __init__(self) -> None:
        self.called: list[int] = []
        self.hangs = asyncio.Event()

    async def call(self, _service: str, _verb: str, /, *, node: int, **_: Any) -> Any:
        self.called.append(node)
        if node != 3:
            self.hangs.set()
            await asyncio.Event().wait()
        return "answered"


async def test_a_call_follows_two_changes_of_primary_in_quick_succession() -> None:
    bus = FakeBus()
    router = RequestRouter(bus, 4, (1, 2, 3), "c1")  # type: ignore[arg-type]

    def announce_primary(number: int) -> None:
        leading = Leading(number, number, "writes", True)
        router._driver.feed(Received(Address("registry", number), leading))

    announce_primary(1)
    request = Request("test", 4, Role.ADMIN, budget=5.0)
    pending = asyncio.create_task(router.execute(messages.Get("/app/a"), request))
    await bus.hangs.wait()
    announce_primary(2)
    # The timeout of the call to node 1 has fired, but its task has not run yet.
    asyncio.get_running_loop().call_soon(announce_primary, 3)
    assert await pending == "answered"
    assert not router._driver.stopped
    assert (bus.called[0], bus.called[-1]) == (1, 3)
