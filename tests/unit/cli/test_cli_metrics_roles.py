"""The health routes of `covey metrics` report only a role in which this node is known to serve."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from covey.cli.core.options import Settings
from covey.cli.metrics.roles import check_role
from covey.errors import NoQuorum, NoService, Timeout
from support.status import service_status


def listing(role: str, lag: int | None = None, commits_wait: bool | None = False, **fields: Any) -> list[Any]:
    """Return the services as n1 lists them, whose instance has `role`. That of n2 is a healthy replica."""
    other = {"node": "n2", "role": "replica", "in_sync": True, "can_take_over": True, "lag_bytes": 0, "note": ""}
    own = other | {"node": "n1", "role": role, "lag_bytes": lag}
    replication = {"synchronous": True, "max_lag_bytes": None, "degraded": False, "commits_wait": commits_wait}
    return [service_status("db", "running", node="n1", instances=[other, own], replication=replication) | fields]


async def served_roles(name: str = "db") -> list[str]:
    return [role for role in ("primary", "replica") if await check_role(Settings(), name, role)]


CASES = {
    "primary": (listing("primary"), ["primary"]),
    "paused primary": (listing("primary", state="paused"), ["primary"]),
    "stopping primary": (listing("primary", state="stopping"), []),
    "commits wait": (listing("primary", commits_wait=True), []),
    "commits may wait": (listing("primary", commits_wait=None), []),
    "promoted without the lock": (listing("primary", node="n3"), []),
    "streaming replica": (listing("replica", lag=0, node="n3"), ["replica"]),
    "detached replica": (listing("replica", node="n3"), []),
    "silent instance": (listing("unknown", lag=0), []),
    "no instance here": (listing("primary", instances=[]), []),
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
