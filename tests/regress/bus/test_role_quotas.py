"""The read-only role cannot fill a service's queue or its handler slots ahead of components."""

import asyncio
from typing import Any

from covey import errors
from covey.bus import codec
from covey.bus.messages import MAX_CONCURRENT_REQUESTS, Envelope, Hello, Kind, Role
from covey.bus.rpc.services.request_dispatch import RequestDispatcher
from covey.bus.rpc.services.service import Service, verb
from covey.bus.server.routing.client_queues import MAX_QUEUE_FOR_READ_ONLY
from covey.bus.server.routing.router import Router


def test_a_service_queue_keeps_capacity_for_higher_roles() -> None:
    router = Router()
    router.connections.hello("s", Hello("store", True, ("store",)), Role.COMPONENT, 0, 2)
    router.connections.hello("looker", Hello(), Role.LOOK, 1, 3)
    router.connections.hello("admin", Hello(), Role.ADMIN, 0, 4)

    def send_request(key: str, number: int) -> Any:
        (output,) = router.from_client(
            key, Envelope(Kind.REQUEST, (number,), "", "store", "store.get", budget=5.0), b"\x80", 0.0
        )
        return output

    kinds = [send_request("looker", number).kind for number in range(1, MAX_QUEUE_FOR_READ_ONLY + 11)]
    assert Kind.ERROR not in kinds[: MAX_QUEUE_FOR_READ_ONLY - 10]
    assert kinds[-1] is Kind.ERROR
    assert router.counters["requests_overloaded"] == kinds.count(Kind.ERROR)
    assert send_request("admin", 1).kind is Kind.REQUEST


async def test_handler_slots_keep_capacity_for_higher_roles() -> None:
    async def wait() -> None:
        await asyncio.Event().wait()

    async def count_rejections() -> list[int]:
        refused: list[int] = []
        counts: list[int] = []

        class FakeOutbox:
            def add(
                self, kind: Kind, destination: str, topic: str, item: bytes, number: int, cause: str, mark: str = ""
            ) -> None:
                assert isinstance(codec.decode_error(item), errors.Overloaded)
                refused.append(number)

        dispatcher = RequestDispatcher(FakeOutbox())  # type: ignore[arg-type]
        dispatcher.services["store"] = Service("store", {"wait": verb(Role.LOOK)(wait)})
        for role in (Role.LOOK, Role.ADMIN, Role.COMPONENT):
            before = len(refused)
            for number in range(MAX_CONCURRENT_REQUESTS):
                dispatcher.dispatch(Envelope(Kind.REQUEST, (number,), "a@1", "store", "store.wait", role=role), b"\x80")
            counts.append(len(refused) - before)
        await dispatcher.close()
        return counts

    assert await count_rejections() == [
        MAX_CONCURRENT_REQUESTS // 2,
        MAX_CONCURRENT_REQUESTS // 2,
        MAX_CONCURRENT_REQUESTS // 2,
    ]
