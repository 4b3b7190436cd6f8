"""Only admins see message bodies, and a tap can be fetched or detached only by its owner."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from covey import errors
from covey.bus.capture.tap import Taps
from covey.bus.messages import NodeInfo, Role
from covey.bus.rpc.services.service import Request
from covey.bus.server.broker_service import BrokerService


@pytest.fixture
def service() -> BrokerService:
    router = SimpleNamespace(directory=SimpleNamespace(node=NodeInfo()))
    broker: Any = SimpleNamespace(taps=Taps(), router=router, announce_taps=lambda: None, publish=lambda *_: None)
    return BrokerService(broker, Mock())


@pytest.mark.parametrize("role", list(Role))
def test_only_admins_can_attach_with_payload(service: BrokerService, role: Role) -> None:
    caller = Request("client-1", 0, role)
    assert service.tap_attach(caller, payload=False).tap == 1
    if role >= Role.ADMIN:
        assert service.tap_attach(caller, payload=True).tap == 2
    else:
        with pytest.raises(errors.Denied):
            service.tap_attach(caller, payload=True)
        with pytest.raises(errors.Denied):
            service.tap_attach(caller, payload=True, payload_topics=frozenset({"shop.sold"}))


async def test_a_demoted_admin_cannot_fetch_bodies(service: BrokerService) -> None:
    tap = service.tap_attach(Request("client-1", 0, Role.ADMIN), payload=True).tap
    demoted = Request("client-1", 0, Role.OPERATOR)
    with pytest.raises(errors.Denied):
        await service.tap_next(demoted, tap=tap, wait=0.0)
    with pytest.raises(errors.Denied):
        service.tap_detach(demoted, tap=tap)


async def test_only_the_owner_can_fetch_or_detach_a_tap(service: BrokerService) -> None:
    owner, other = Request("client-1", 0, Role.ADMIN), Request("client-2", 0, Role.LOOK)
    tap = service.tap_attach(owner, payload=True).tap
    with pytest.raises(errors.NotFound):
        await service.tap_next(other, tap=tap, wait=0.0)
    with pytest.raises(errors.NotFound):
        service.tap_detach(other, tap=tap)
    assert service.tap_detach(owner, tap=tap).counters.waiting == 0
