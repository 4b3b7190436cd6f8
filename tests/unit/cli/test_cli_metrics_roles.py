"""The health routes of `covey metrics` report only a role in which this node is known to serve."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from covey.cli.core.options import Settings
from covey.cli.metrics.roles import check_role
from covey.errors import NoQuorum, NoService, Timeout
from support.status import service_status


def listing(role: str, **fields: Any) -> list[Any]:
    """Return a service whose instance on n1, which is the local node, has `role`. That of n2 is a healthy replica."""
    instance = {"node": "n1", "role": role, "in_sync": True, "can_take_over": True, "lag_bytes": 0, "note": ""}
    other = instance | {"node": "n2", "role": "replica", "serves": True}
    return [service_status("db", "running", instances=[other, instance | fields])]


async def served_roles(name: str = "db") -> list[str]:
    return [role for role in ("primary", "replica") if await check_role(Settings(), name, role)]


CASES = {
    "primary": (listing("primary", serves=True), ["primary"]),
    "commits wait": (listing("primary", serves=False), []),
    "commits may wait": (listing("primary", serves=None), []),
    "older daemon": (listing("primary"), []),
    "streaming replica": (listing("replica", serves=True), ["replica"]),
    "detached replica": (listing("replica", serves=False), []),
    "no instance here": (listing("primary", serves=True, node="n3"), []),
    "not replicated": ([service_status("db", "running", node="n1")], []),
    "no quorum": (NoQuorum("no quorum"), []),
    "no component": (NoService("no service failover"), []),
    "timeout": (Timeout("no response"), []),
}


@pytest.mark.parametrize(("response", "roles"), CASES.values(), ids=CASES)
async def test_only_an_observed_role_is_served(bus: Any, response: Any, roles: list[str]) -> None:
    bus.responses["failover", "ls"] = response
    assert await served_roles() == roles
    assert await served_roles("other") == []


async def test_a_hung_daemon_serves_no_role(bus: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bus, "call", lambda *_, **__: asyncio.Event().wait())
    assert not await check_role(Settings(timeout=0.01), "db", "primary")
