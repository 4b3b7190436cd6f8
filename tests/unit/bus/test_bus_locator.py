"""Timing and limits of `service@any`."""

import pytest
from covey import errors
from covey.bus import codec
from covey.bus.peers.endpoints import Output
from covey.bus.server.routing import locator
from covey.bus.server.routing.router import Router
from support.bus.router import envelope_of, errors_in, make_router, reply, request


def respond(router: Router, probe: Output, *services: str, now: float = 0.0) -> list[Output]:
    status = codec.encode({"parties": [{"services": services, "unresponsive": False}], "pools": []})
    outputs = router.from_link(
        probe.connection.key, reply(envelope_of(probe).source, *envelope_of(probe).ids), status, now
    )
    router.check_invariants()
    return outputs


def test_peers_see_only_numbers_and_the_location_expires() -> None:
    router = make_router()
    (named,) = router.from_client("a", request("jobs@n3", 1), b"\x80", 0.0)
    two, three = router.from_client("a", request("jobs@any", 2), b"\x80", 0.0)
    (located,) = respond(router, three, "jobs")
    assert respond(router, two, "jobs") == []
    (cached,) = router.from_client("a", request("jobs@any", 3), b"\x80", 1.0)
    assert {envelope_of(output).destination for output in (named, located, cached)} == {"jobs@3"}
    probes = router.from_client("a", request("jobs@any", 4), b"\x80", locator.CACHE_SECONDS)
    assert [envelope_of(output).destination for output in probes] == ["bus@2", "bus@3"]


def test_a_broken_link_fails_the_request_instead_of_repeating_it() -> None:
    router = make_router()
    respond(router, router.from_client("a", request("jobs@any", 1), b"\x80", 0.0)[0], "jobs")
    router.from_client("a", request("jobs@any", 2), b"\x80", 0.0)
    assert [type(errors_in(output)[0]) for output in router.link_down(2, "reset")] == [errors.Unreachable] * 2
    router.sweep(1.0)
    assert not router.exchange.locator.copies


def test_a_request_made_during_a_failing_search_gets_its_own() -> None:
    router = make_router()
    two, _ = router.from_client("a", request("jobs@any", 1), b"\x80", 0.0)
    assert respond(router, two) == router.from_client("a", request("jobs@any", 2), b"\x80", 1.0) == []
    error, two, _ = router.sweep(locator.SEARCH_SECONDS)
    assert (envelope_of(error).ids, type(errors_in(error)[0])) == ((1,), errors.NoService)
    assert [envelope_of(output).ids for output in respond(router, two, "jobs")] == [(2,)]


def test_abandoned_requests_are_not_sent() -> None:
    router = make_router()
    two, _ = router.from_client("a", request("jobs@any"), b"\x80", 0.0)
    router.from_client("s", request("jobs@any", budget=0.5), b"\x80", 0.0)
    router.connections.remove_client("a", "goodbye")
    assert respond(router, two, "jobs", now=1.0) == []


@pytest.mark.parametrize(("limit", "value"), [("MAX_SEARCHES", 1), ("MAX_QUEUED_BYTES", 2 * codec.MAX_ENVELOPE_BYTES)])
def test_requests_beyond_a_search_limit_are_rejected(limit: str, value: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locator, limit, value)
    router = make_router()
    two, _ = router.from_client("s", request("jobs@any", 1), b"\x80", 0.0)
    (error,) = router.from_client("s", request("mail@any", 2), b"\x80", 0.0)
    assert isinstance(errors_in(error)[0], errors.Overloaded)
    respond(router, two, "jobs")
    assert len(router.from_client("s", request("mail@any", 3), b"\x80", 0.0)) == 2
