"""Timing and limits of `service@any`."""

from __future__ import annotations

import pytest
from covey import errors
from covey.bus import codec
from covey.bus.peers.endpoints import Output
from covey.bus.server import locator
from covey.bus.server.router import Router
from support.bus.router import head, lab_router, problems, reply, request


def respond(router: Router, probe: Output, *services: str, now: float = 0.0) -> list[Output]:
    status = codec.encode({"parties": [{"services": services}]})
    outs = router.from_link(probe.connection.key, reply(head(probe).source, *head(probe).ids), status, now)
    router.check_invariants()
    return outs


def test_peers_see_only_numbers_and_the_location_expires() -> None:
    router = lab_router()
    (named,) = router.from_client("a", request("jobs@n3", 1), b"\x80", 0.0)
    two, three = router.from_client("a", request("jobs@any", 2), b"\x80", 0.0)
    (found,) = respond(router, three, "jobs")
    assert respond(router, two, "jobs") == []
    (cached,) = router.from_client("a", request("jobs@any", 3), b"\x80", 1.0)
    assert {head(each).destination for each in (named, found, cached)} == {"jobs@3"}
    probes = router.from_client("a", request("jobs@any", 4), b"\x80", locator.CACHE_SECONDS)
    assert [head(each).destination for each in probes] == ["bus@2", "bus@3"]


def test_a_broken_link_fails_the_request_instead_of_repeating_it() -> None:
    router = lab_router()
    respond(router, router.from_client("a", request("jobs@any", 1), b"\x80", 0.0)[0], "jobs")
    router.from_client("a", request("jobs@any", 2), b"\x80", 0.0)
    assert [type(problems(each)[0]) for each in router.link_down(2, "reset")] == [errors.Unreachable] * 2
    router.sweep(1.0)
    assert not router.exchange.locator.copies


def test_a_request_made_during_a_failing_search_gets_its_own() -> None:
    router = lab_router()
    two, _ = router.from_client("a", request("jobs@any", 1), b"\x80", 0.0)
    assert respond(router, two) == router.from_client("a", request("jobs@any", 2), b"\x80", 1.0) == []
    error, two, _ = router.sweep(locator.SEARCH_SECONDS)
    assert (head(error).ids, type(problems(error)[0])) == ((1,), errors.NoService)
    assert [head(each).ids for each in respond(router, two, "jobs")] == [(2,)]


def test_abandoned_requests_are_not_sent() -> None:
    router = lab_router()
    two, _ = router.from_client("a", request("jobs@any"), b"\x80", 0.0)
    router.from_client("s", request("jobs@any", budget=0.5), b"\x80", 0.0)
    router.remove_client("a", "goodbye")
    assert respond(router, two, "jobs", now=1.0) == []


@pytest.mark.parametrize(("limit", "value"), [("MAX_SEARCHES", 1), ("MAX_BYTES", 2 * codec.MAX_HEADER_BYTES)])
def test_limits(limit: str, value: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locator, limit, value)
    router = lab_router()
    two, _ = router.from_client("s", request("jobs@any", 1), b"\x80", 0.0)
    (error,) = router.from_client("s", request("mail@any", 2), b"\x80", 0.0)
    assert isinstance(problems(error)[0], errors.Overloaded)
    respond(router, two, "jobs")
    assert len(router.from_client("s", request("mail@any", 3), b"\x80", 0.0)) == 2
