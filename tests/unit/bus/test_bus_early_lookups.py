"""Messages that name a node, and reach a starting broker before it knows the nodes."""

import pytest
from covey import errors
from covey.bus import codec
from covey.bus.messages import RESOLVE, SUBSCRIBE, UNSUBSCRIBE, Envelope, Hello, Kind, NodeInfo, Role
from covey.bus.peers.endpoints import Output
from covey.bus.server.routing import early_lookups
from covey.bus.server.routing.router import Router
from support.bus.router import LOCAL_NODE, PEERS, errors_in


@pytest.fixture
def router() -> Router:
    router = Router()
    router.connections.hello("a", Hello(), Role.ADMIN, 0, 100)
    return router


def send(router: Router, message: str, **body: str) -> list[Output]:
    return router.from_client("a", Envelope(Kind.CONTROL, topic=message), codec.encode(body), 0.0)


def test_lookups_are_handled_in_order_once_the_nodes_are_known(router: Router) -> None:
    for message, node in ((SUBSCRIBE, "n2"), (SUBSCRIBE, "n3"), (UNSUBSCRIBE, "n3")):
        assert send(router, message, topic="app.*", node=node) == []
    assert send(router, RESOLVE, name="n3") == []
    *_, resolution = router.configure(LOCAL_NODE, PEERS)
    assert codec.decode_body(resolution.body) == {"name": "n3", "number": 3}
    assert router.fanout.remote_subscriptions() == [(2, "app.*")]


def test_a_node_that_turns_out_to_be_in_no_cluster_rejects_the_name(router: Router) -> None:
    send(router, SUBSCRIBE, topic="app.*", node="n2")
    (rejection,) = router.configure(NodeInfo(), {})
    assert isinstance(errors_in(rejection)[0], errors.UnknownNode)


def test_held_lookups_are_bounded_and_end_with_their_client(router: Router, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(early_lookups, "MAX_HELD_LOOKUPS", 1)
    assert [len(send(router, SUBSCRIBE, topic=topic, node="n2")) for topic in "ab"] == [0, 1]
    router.connections.remove_client("a", "goodbye")
    assert router.configure(LOCAL_NODE, PEERS) == []
