"""A process that exits with thousands of connections must not make the broker search its tables for each."""

from typing import Any

from covey.bus.messages import Envelope, Hello, Kind, NodeInfo, Role
from covey.bus.server.events.retained import RetainedEvents
from covey.bus.server.routing.pending import PendingRequests
from covey.bus.server.routing.router import Router


def test_removing_a_client_that_never_served_or_published_searches_nothing(monkeypatch: Any) -> None:
    router = Router()
    router.connections.hello("s", Hello("store", True, ("store",)), Role.COMPONENT, 0, 2)
    for key in ("a", "b"):
        router.connections.hello(key, Hello(), Role.LOOK, 0, 3)
    router.from_client("a", Envelope(Kind.REQUEST, (1,), "", "store", "store.get", budget=5.0), b"\x80", 0.0)
    router.configure(NodeInfo(1, "n1", "i", "c", "lab", "b"), {})
    router.from_client("a", Envelope(Kind.REQUEST, (2,), "", "store", "store.get", budget=5.0), b"\x80", 0.0)
    with monkeypatch.context() as patch:
        for owner, name in ((PendingRequests, "select"), (RetainedEvents, "mark_disconnected")):
            patch.delattr(owner, name)
        router.connections.remove_client("a", "process ended")
        router.connections.remove_client("b", "process ended")
    router.check_invariants()
    assert set(router.exchange.pending.by_source) == {"store@0", "store@1"}
    assert [output.kind for output in router.connections.remove_client("s", "process ended")] == []
