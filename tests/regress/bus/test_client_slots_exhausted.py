"""Lower roles cannot use up all client slots, so a restarted component can always connect."""

import pytest
from covey.bus.messages import Hello, Kind, Role
from covey.bus.server.routing import names
from covey.bus.server.routing.router import Router


def test_each_role_may_fill_only_its_share_of_the_client_slots(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(names, "MAX_CLIENTS", 20)
    router = Router(reserved=("registry",))
    counts = []
    for role in Role:
        for number in range(20):
            hello = Hello(f"s{number}" if role is Role.COMPONENT else "", role is Role.COMPONENT)
            router.connections.hello((role, number), hello, role, 0, number + 1)
        counts.append(len(router.clients))
    assert counts == [10, 15, 18, 20]
    (output,) = router.connections.hello("one more", Hello("registry", True), Role.COMPONENT, 0, 99)
    assert output.kind is Kind.ERROR
