"""The router takes a caller's key from its connection and never from an envelope. Join port callers stay isolated."""

from typing import Any

import msgspec
import pytest
from covey import errors
from covey.bus.messages import NodeInfo, Role
from support.bus.router import envelope_of, make_router, reply, request

KEY = "a" * 64
JOIN_IDENTITY = {"role": Role.LOOK, "uid": -1, "key": KEY}


def join_request(number: int = 1, *ids: int, **fields: Any) -> Any:
    return msgspec.structs.replace(request("store", *ids, **fields), source=f"join-{number}@0", **JOIN_IDENTITY)


def test_the_key_comes_from_the_connection_and_not_from_the_envelope() -> None:
    router = make_router()
    router.connections.add_inbound_peer("p", NodeInfo(2, "n2", "id2", "c1", "lab", "b2"))
    (local,) = router.from_client("a", request(key="forged"), b"", 0.0)
    assert envelope_of(local).key == ""
    forwarded = msgspec.structs.replace(request(key="forged"), source="x@2")
    (remote,) = router.from_inbound_peer("p", forwarded, b"", 0.0, KEY)
    assert (envelope_of(remote).key, envelope_of(remote).source) == (KEY, "x@2")
    (plain,) = router.from_inbound_peer("p", msgspec.structs.replace(forwarded, ids=(8,)), b"", 0.0)
    assert envelope_of(plain).key == ""
    router.check_invariants()


def test_a_join_caller_gets_its_reply_on_its_own_connection() -> None:
    router = make_router()
    (request,) = router.from_join_peer("j", join_request(1), b"q", 0.0)
    assert request.connection == ("local", "s")
    assert (envelope_of(request).source, envelope_of(request).role, envelope_of(request).key) == (
        "join-1@0",
        Role.LOOK,
        KEY,
    )
    router.check_invariants()
    (response,) = router.from_client("s", reply("join-1@0", 7), b"a", 0.0)
    assert response.connection == ("join", "j")
    assert envelope_of(response).destination == "join-1@0"
    router.check_invariants()


def test_a_join_callers_requests_end_with_its_connection() -> None:
    router = make_router()
    router.from_join_peer("j", join_request(1), b"q", 0.0)
    assert router.connections.remove_join_peer("j") == []
    assert router.connections.remove_join_peer("j") == []
    assert router.connections.join_peers == {}
    assert router.from_client("s", reply("join-1@0", 7), b"a", 0.0) == []
    assert router.counters["orphan_reply"] == 1
    router.check_invariants()


def test_a_join_caller_gets_an_error_when_the_service_dies() -> None:
    router = make_router()
    router.from_join_peer("j", join_request(1), b"q", 0.0)
    failures = [
        output for output in router.connections.remove_client("s", "it died") if output.connection.port == "join"
    ]
    assert [envelope_of(output).ids for output in failures] == [(7,)]
    router.check_invariants()


def test_a_join_caller_cannot_reach_another_node() -> None:
    router = make_router()
    for destination in ("store@2", "store@127.1.0.2:7400"):
        outputs = router.from_join_peer(
            "j", msgspec.structs.replace(join_request(1), destination=destination), b"", 0.0
        )
        assert all(output.connection.port != "link" for output in outputs), destination
        for output in outputs:
            if output.connection.port == "local":
                router.from_client("s", reply("join-1@0", 7), b"a", 0.0)
    router.check_invariants()


@pytest.mark.parametrize("fields", [{"count": -1}, {"count": 3}, {"ids": (1, 1), "count": 2}])
def test_an_invalid_envelope_from_a_join_caller_changes_nothing(fields: dict[str, Any]) -> None:
    router = make_router()
    assert router.from_join_peer("j", msgspec.structs.replace(join_request(1), **fields), b"", 0.0) == []
    assert router.counters["malformed"] == 1
    assert router.connections.join_peers == {}
    router.check_invariants()


def test_an_undeliverable_reply_to_a_join_caller_is_counted() -> None:
    router = make_router()
    router.from_join_peer("j", join_request(1), b"q", 0.0)
    (response,) = router.from_client("s", reply("join-1@0", 7), b"a", 0.0)
    outputs = router.handle_undeliverable(response, errors.Overloaded("full"))
    assert [envelope_of(output).destination for output in outputs] == ["join-1@0"]
    router.connections.remove_join_peer("j")
    assert router.handle_undeliverable(response, errors.Overloaded("full")) == []
    assert router.counters["undeliverable"] == 1
