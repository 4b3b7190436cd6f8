"""The health routes of `covey metrics` report only a role in which this node is known to serve."""

import asyncio
from typing import Any

import pytest
from covey.cli.core.options import Settings
from covey.cli.metrics.roles import read_role
from covey.cli.metrics.server import UNKNOWN_ROLE, Role
from covey.errors import NoQuorum, NoService, Timeout
from support.status import service_status


def listing(role: str, **fields: Any) -> list[Any]:
    """Return a service whose instance on n1, which is the local node, has `role`. That of n2 is a healthy replica."""
    instance = {"node": "n1", "role": role, "in_sync": True, "can_take_over": True, "lag_bytes": 0, "note": ""}
    other = instance | {"node": "n2", "role": "replica", "serves": True}
    return [service_status("db", "running", instances=[other, instance | fields])]


CASES = {
    "primary": (listing("primary", serves=True), Role("primary", True)),
    "commits wait": (listing("primary", serves=False), Role("primary", False)),
    "commits may wait": (listing("primary", serves=None), Role("primary", False)),
    "streaming replica": (listing("replica", serves=True), Role("replica", True)),
    "detached replica": (listing("replica", serves=False), Role("replica", False)),
    "stopped": (listing("stopped", serves=False), Role("stopped", False)),
    "no instance here": (listing("primary", serves=True, node="n3"), Role("absent", False)),
    "no report": (listing("unknown", serves=None), UNKNOWN_ROLE),
    "not replicated": ([service_status("db", "running", node="n1")], UNKNOWN_ROLE),
    "no quorum": (NoQuorum("no quorum"), UNKNOWN_ROLE),
    "no component": (NoService("no service failover"), UNKNOWN_ROLE),
    "timeout": (Timeout("no response"), UNKNOWN_ROLE),
}


@pytest.mark.parametrize(("response", "role"), CASES.values(), ids=CASES)
async def test_only_an_observed_role_is_served(bus: Any, response: Any, role: Role) -> None:
    bus.responses["failover", "ls"] = response
    assert await read_role(Settings(), "db") == role
    assert await read_role(Settings(), "other") == UNKNOWN_ROLE


async def test_a_hung_daemon_serves_no_role(bus: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bus, "call", lambda *_, **__: asyncio.Event().wait())
    assert await read_role(Settings(timeout=0.01), "db") == UNKNOWN_ROLE
