"""`call_all` gives an outcome for every selected node, under one deadline and in one trace."""

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack
from typing import Any

import covey
import pytest
from covey.bus.rpc.services.service import Request
from covey.testing import HostedCluster, HostedNode, clock, cluster, node

__all__ = ["clock", "cluster", "node"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("instant_threads")]


def test_each_selected_node_has_an_outcome_by_the_deadline(cluster: Callable[..., HostedCluster]) -> None:
    first, second, third = cluster(3, labels={1: {"role": "web", "site": "a"}, 2: {"role": "web"}})
    traces = []

    async def hang(request: Request, nodes: int) -> None:
        traces.append(request.cause)
        await asyncio.Event().wait()

    def double(request: Request, nodes: int) -> int:
        traces.append(request.cause)
        return 2 * nodes

    def call_all(**options: Any) -> dict[str, Any]:
        return third.run(third.bus.call_all("job", "run", {"nodes": 2}, timeout=2, **options))

    services = AsyncExitStack()
    first.run(services.enter_async_context(first.bus.serve("job", {"run": hang})))
    second.run(services.enter_async_context(second.bus.serve("job", {"run": double})))
    outcomes = call_all()
    assert list(outcomes) == ["n1", "n2", "n3"]
    assert isinstance(outcomes["n1"], covey.Timeout)
    assert outcomes["n2"] == 4
    assert isinstance(outcomes["n3"], covey.NoService)
    assert traces[0] == traces[1]
    first.run(services.aclose())

    assert list(call_all(nodes={"role": "web"})) == ["n1", "n2"]
    assert list(call_all(nodes={"role": "web", "site": "a"})) == ["n1"]
    assert call_all(nodes={"role": "db"}) == {}


def test_the_deadline_includes_listing_the_nodes(node: HostedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    call = node.bus.call
    timeouts = []

    async def slow_call(*arguments: Any, **keywords: Any) -> Any:
        timeouts.append(keywords["timeout"])
        await asyncio.sleep(3)
        return await call(*arguments, **keywords)

    monkeypatch.setattr(node.bus, "call", slow_call)
    node.run(node.bus.call_all("dcm", "version", timeout=5))
    assert timeouts == pytest.approx([5, 2], abs=0.5)


def test_an_invalid_selector_is_refused(node: HostedNode) -> None:
    for selector in ({}, [], ["n1"], "all", {"rack": 1}, {"role": ["web"]}, {1: "a"}):
        with pytest.raises(covey.UsageError):
            node.run(node.bus.call_all("dcm", "version", nodes=selector))
    with pytest.raises(covey.UsageError, match="no option `node`"):
        node.run(node.bus.call_all("dcm", "version", node="n1"))
