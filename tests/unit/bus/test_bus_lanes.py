"""A service with its own address order has its own link, which also carries its events."""

from typing import Any

import msgspec
from covey.bus.messages import Envelope, Kind, Peer
from covey.bus.peers.endpoints import Lane, Output, node_of
from covey.bus.server.routing.router import Router
from covey.errors import Unreachable
from support.bus.router import (
    LOCAL_NODE,
    confirmation_body,
    envelope_of,
    errors_in,
    make_router,
    reply,
    request,
    subscribe_message,
)

FIRST, SECOND = "127.1.0.2:7400", "127.2.0.2:7400"


def peer(**lists: tuple[str, ...]) -> dict[int, Peer]:
    return {2: Peer("n2", (FIRST, SECOND), "", lists)}


def send_request(router: Router, destination: str, number: int) -> Output:
    (output,) = router.from_client("a", request(destination, number), b"", 0.0)
    return output


def link_messages(outputs: list[Output]) -> list[tuple[Any, str]]:
    return [
        (output.connection.key, envelope_of(output).topic) for output in outputs if output.connection.port == "link"
    ]


def test_a_link_is_shared_by_all_services_with_one_list() -> None:
    router = make_router()
    router.configure(LOCAL_NODE, peer(registry=(SECOND, FIRST), groups=(SECOND, FIRST), bulk=(FIRST,)))
    keys = {service: send_request(router, f"{service}@2", number).connection.key for number, service in enumerate(
        ("registry", "groups", "bulk", "liveness"), 1)}  # fmt: skip
    assert keys == {"registry": Lane(2, "groups"), "groups": Lane(2, "groups"), "bulk": Lane(2, "bulk"), "liveness": 2}
    assert [node_of(key) for key in (*keys.values(), "127.1.0.2:1")] == [2, 2, 2, 2, None]


def test_bulk_requests_use_the_bulk_link_for_any_service() -> None:
    router = make_router()
    router.configure(LOCAL_NODE, peer(bulk=(SECOND,)))
    envelope = request("registry@2", 1)
    for number, topic in enumerate(("registry.get", "registry.backup_part", "registry.get"), 1):
        (output,) = router.from_client("a", msgspec.structs.replace(envelope, ids=(number,), topic=topic), b"", 0.0)
        assert output.connection.key == (Lane(2, "bulk") if topic.endswith("part") else 2)


def test_a_failed_link_fails_only_its_own_requests() -> None:
    router = make_router()
    router.configure(LOCAL_NODE, peer(registry=(SECOND,)))
    lane = send_request(router, "registry@2", 1).connection.key
    assert send_request(router, "liveness@2", 2).connection.key == 2
    (failed,) = router.link_down(lane, "silent")
    assert isinstance(errors_in(failed)[0], Unreachable)
    assert envelope_of(failed).ids == (1,)
    (response,) = router.from_link(2, reply("client-1@1", 2), b"", 0.0)
    assert envelope_of(response).ids == (2,)
    router.check_invariants()


def test_a_request_in_flight_is_answered_on_its_original_link() -> None:
    router = make_router()
    router.configure(LOCAL_NODE, peer())
    assert send_request(router, "registry@2", 1).connection.key == 2
    router.configure(LOCAL_NODE, peer(registry=(SECOND,)))
    assert send_request(router, "registry@2", 2).connection.key == Lane(2, "registry")
    (response,) = router.from_link(2, reply("client-1@1", 1), b"", 0.0)
    assert envelope_of(response).ids == (1,)


def test_events_follow_their_service_to_another_link() -> None:
    router = make_router()
    router.configure(LOCAL_NODE, peer())
    assert router.subscriptions.required_links() == set()
    router.from_client("a", *subscribe_message("registry.*", 2), 0.0)
    assert link_messages(router.subscriptions.link_up(2)) == [(2, "subscribe")]
    router.from_link(2, Envelope(Kind.CONTROL, topic="subscribed"), confirmation_body("registry.*"), 0.0)
    assert link_messages(router.configure(LOCAL_NODE, peer(registry=(SECOND,)))) == [(2, "unsubscribe")], (
        "the lane is not up yet"
    )
    lane = Lane(2, "registry")
    assert router.subscriptions.required_links() == {lane}
    assert link_messages(router.subscriptions.link_up(lane)) == [(lane, "subscribe")]
    outputs = router.from_link(
        lane, Envelope(Kind.EVENT, source="registry@2", topic="registry.phase", sequence=4), b"", 0.0
    )
    assert [envelope_of(output).topic for output in outputs] == ["registry.phase"]
    assert link_messages(router.configure(LOCAL_NODE, peer())) == [(lane, "unsubscribe"), (2, "subscribe")]
    router.check_invariants()
