"""A node's definition follows the labels in its file."""

from collections.abc import Callable
from typing import Any
from unittest.mock import AsyncMock

import pytest
from covey.components.daemon.reload import ReloadHandlers
from covey.components.dcm.lifecycle import own_labels
from covey.components.dcm.membership import modify_handlers
from covey.components.dcm.node_transactions import modify
from covey.errors import InvalidFile, NoQuorum, Refused
from covey.testing import HostedCluster, HostedNode, clock, cluster

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("instant_threads")]

Start = Callable[..., HostedCluster]
WEB = {"role": "web"}
DB = {"role": "db"}


def stored_labels(node: HostedNode, number: int) -> dict[str, str]:
    return node.call("registry", "get", key=f"/nodes/{number}")["value"]["labels"]


def test_a_reload_returns_with_the_labels_stored(cluster: Start) -> None:
    first, second = cluster(2, labels={1: DB, 2: WEB})
    assert [node["labels"] for node in second.call("dcm", "node_ls")] == [DB, WEB]

    result = second.set_labels(DB)
    assert result["changed"] == [{"setting": "node.labels.role", "at_once": True}]
    assert result["warnings"] == []
    assert stored_labels(first, 2) == DB

    with pytest.raises(InvalidFile, match="has no value"):
        second.set_labels({"role": ""})
    assert second.set_labels({})["labels"] == stored_labels(first, 2) == {}


def test_a_node_does_not_join_until_its_labels_are_stored(cluster: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    (node,) = cluster(1, labels={1: WEB})
    node.call("dcm", "node_offline", wait=True, timeout=60)
    assert node.set_labels(DB)["changed"][0]["pending"]

    with monkeypatch.context() as patched:
        patched.setattr(own_labels, "run_transaction", AsyncMock(side_effect=NoQuorum("no quorum")))
        node.call("dcm", "node_online")
        node.clock.advance(5)
        shown = node.call("dcm", "node_show")
        assert shown["phase"] == "checking"
        assert "cannot store this node's labels" in shown["reason"]
    node.clock.advance(30)
    assert node.call("dcm", "node_show")["phase"] == "online"
    assert stored_labels(node, 1) == DB


def test_labels_that_cannot_be_stored_are_pending(cluster: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    (node,) = cluster(1, labels={1: WEB})
    with monkeypatch.context() as patched:
        patched.setattr(own_labels, "run_transaction", AsyncMock(side_effect=NoQuorum("no quorum")))
        assert node.set_labels(DB)["changed"][0]["pending"]
        assert "previous labels" in node.set_labels(DB)["warnings"][0]
        assert node.call("dcm", "node_show")["labels"] == WEB
    node.clock.advance(30)
    assert stored_labels(node, 1) == DB


def test_labels_that_another_writer_drops_are_stored_again(cluster: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    (node,) = cluster(1, labels={1: WEB})
    monkeypatch.setattr(modify_handlers, "modify", lambda entry, **changes: modify(entry, **changes, labels={}))
    node.call("dcm", "node_modify", number=1, name="renamed")
    node.clock.advance(1)
    assert stored_labels(node, 1) == WEB


def test_a_reload_that_rolls_back_stores_no_labels(cluster: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    (node,) = cluster(1, labels={1: WEB})
    switch_to = ReloadHandlers._switch_to

    async def fail_after_switch(self: ReloadHandlers, config: Any, *arguments: Any) -> None:
        await switch_to(self, config, *arguments)
        if config.node.labels == DB:
            raise Refused("a plugin cannot be restarted")

    monkeypatch.setattr(ReloadHandlers, "_switch_to", fail_after_switch)
    before = node.call("registry", "get", key="/nodes/1")["mod_revision"]
    with pytest.raises(Refused):
        node.set_labels(DB)
    node.clock.advance(1)
    assert node.call("registry", "get", key="/nodes/1")["mod_revision"] == before
