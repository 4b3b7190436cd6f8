"""Versions of the cluster's settings on in-process nodes: `cluster_history`, `cluster_diff` and `cluster_rollback`."""

import asyncio
import getpass
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from covey.bus.messages import Role
from covey.bus.rpc.services import service
from covey.components.daemon.process.test_harness import HostedCluster, HostedNode
from covey.components.management.cluster_file.apply import ClusterFileHandlers
from covey.components.sections import versions
from covey.errors import ChangedMeanwhile, Denied, NotFound, Refused
from covey.testing import clock, cluster
from support.nodes.fake_components import put_component
from support.nodes.greeter_plugin import PLUGIN

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = pytest.mark.slow

FILE = """\
covey: 1
networks:
  fast: {priorities: {registry: 3}}
subnets:
  front: {prefix: 10.1.0.0/16, network: fast, hops: {192.168.0.0/24: 4}}
conditions:
  flaky: {class: '*', event: 'false', samples: 7 of 10, summary: "\\e\\x85\\u2028\\ufeff\\U0001F600 é: ${env:X} #"}
responses:
  mail: {command: [notify, 010, 1e3, yes, '', '~', "a\\nb"], deadline: 1.2345678s}
greetings:
  hi: {text: hello}
"""


@pytest.fixture
def nodes(
    cluster: Callable[..., HostedCluster], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Callable[..., HostedCluster]]:
    monkeypatch.syspath_prepend(tmp_path)
    put_component(tmp_path, "greeter", PLUGIN)
    yield cluster
    sys.modules.pop("covey_greeter", None)


@pytest.fixture
def node(nodes: Callable[..., HostedCluster]) -> HostedNode:
    return nodes()[1]


def condition(name: str) -> str:
    return f"covey: 1\nconditions: {{{name}: {{class: '*', event: 'false', for: 90s}}}}\n"


def actions(result: dict[str, Any]) -> list[str]:
    return [f"{change['action']} {change['section']}/{change['name']}" for change in result["changes"]]


def revision(node: HostedNode) -> int:
    return node.call("registry", "ls", prefix="/app/")["revision"]


def test_each_change_is_one_version_whichever_command_makes_it(node: HostedNode) -> None:
    assert node.call("dcm", "cluster_history") == []
    before = revision(node)
    node.call("dcm", "cluster_apply", text=FILE)
    node.call("dcm", "cluster_apply", text=FILE)
    for _ in range(2):
        node.call("resources", "condition_define", text=condition("c"))
    node.call("dcm", "network_modify", name="fast", new_name="faster")
    node.call("resources", "response_undefine", name="mail")
    assert [node.call("greeter", "greet", name="new") for _ in range(2)] == [True, False]
    history = node.call("dcm", "cluster_history")
    assert [(row["version"], row["command"], actions(row)) for row in history[1:]] == [
        (2, "condition define", ["create conditions/c"]),
        (3, "network modify", ["create networks/faster", "delete networks/fast", "update subnets/front"]),
        (4, "response undefine", ["delete responses/mail"]),
        (5, "greet", ["create greetings/new"]),
    ]
    assert (history[0]["command"], history[0]["count"]) == ("cluster apply", 5)
    assert {row["by"] for row in history} == {f"{getpass.getuser()}@n1"}
    assert revision(node) == before + 6  # One for each version, and one for the repeated define.
    assert node.call("dcm", "cluster_diff", old=5)["changes"] == []


def test_a_rollback_restores_every_section_and_can_be_undone(node: HostedNode) -> None:
    node.call("resources", "condition_define", text=condition("c"))
    first = node.call("dcm", "cluster_dump")
    node.call("dcm", "cluster_apply", text=FILE, prune=True)
    second, before = node.call("dcm", "cluster_dump"), revision(node)
    planned = node.call("dcm", "cluster_rollback", version=1, plan=True)
    assert sorted(actions(planned)) == sorted(actions(node.call("dcm", "cluster_diff", old=2, new=1)))
    assert len(planned["changes"]) == 6 and revision(node) == before
    assert node.call("dcm", "cluster_rollback", version=1)["changes"] == planned["changes"]
    assert node.call("dcm", "cluster_dump") == first
    node.call("dcm", "cluster_rollback", version=2)
    assert node.call("dcm", "cluster_dump") == second
    assert not node.call("dcm", "cluster_rollback", version=2)["changed"]
    commands = [row["command"] for row in node.call("dcm", "cluster_history")]
    assert commands[2:] == ["cluster rollback 1", "cluster rollback 2"]
    with pytest.raises(NotFound, match="there is no version 5"):
        node.call("dcm", "cluster_rollback", version=5)


def test_a_rollback_needs_the_role_of_each_change(node: HostedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    node.call("resources", "condition_define", text=condition("a"))
    node.call("dcm", "network_define", name="fast")
    node.call("resources", "condition_define", text=condition("b"))
    apply = ClusterFileHandlers.apply

    def as_operator(self: Any, request: service.Request, *more: Any, **options: Any) -> Any:
        return apply(self, service.Request(request.service, request.node, Role.OPERATOR), *more, **options)

    monkeypatch.setattr(ClusterFileHandlers, "apply", as_operator)
    with pytest.raises(Denied, match="admin"):
        node.call("dcm", "cluster_rollback", version=1)
    assert actions(node.call("dcm", "cluster_rollback", version=2)) == ["delete conditions/b"]


def test_a_direct_write_is_noticed_and_has_no_author(node: HostedNode) -> None:
    async def wait_for_version(number: int) -> None:
        await anext(node.bus.registry.watch(f"{versions.SUMMARIES_PREFIX}{number}"))

    node.call(
        "greeter", "write", values={"/conditions/old": {"class": "*", "event": "false"}, "/guards/conditions": {}}
    )
    node.run(wait_for_version(1))
    node.call("greeter", "write", values={"/greetings/a": {"text": "a"}, "/guards/greetings": {}})
    node.run(wait_for_version(2))
    node.call("greeter", "write", values={"/greetings/unguarded": {"text": "b"}})
    node.call("dcm", "network_define", name="fast")
    assert [(row["by"], actions(row)) for row in node.call("dcm", "cluster_history")] == [
        ("unknown", ["create conditions/old"]),
        ("unknown", ["create greetings/a"]),
        ("unknown", ["create greetings/unguarded"]),
        (f"{getpass.getuser()}@n1", ["create networks/fast"]),
    ]


def test_the_section_of_a_blocked_plugin_stays_in_later_versions(node: HostedNode) -> None:
    node.call("dcm", "network_define", name="slow")
    node.call("dcm", "cluster_apply", text=FILE)
    node.call("dcm", "plugin_block", name="greeter", reason="test")
    node.call("resources", "condition_define", text=condition("c"))
    assert actions(node.call("dcm", "cluster_diff", old=2, new=3)) == ["create conditions/c"]
    with pytest.raises(Refused, match="greetings"):
        node.call("dcm", "cluster_rollback", version=1)
    assert actions(node.call("dcm", "cluster_rollback", version=2)) == ["delete conditions/c"]


def test_concurrent_changes_on_two_nodes_each_get_a_version(nodes: Callable[..., HostedCluster]) -> None:
    first, second = nodes(2)

    async def define_all() -> None:
        await asyncio.gather(
            *(
                node.bus.call("resources", "condition_define", text=condition(f"{node.name}-{index}"), timeout=60)
                for node in (first, second)
                for index in range(4)
            )
        )

    first.run(define_all())
    history = second.call("dcm", "cluster_history")
    assert [(row["version"], row["count"]) for row in history] == [(number, 1) for number in range(1, 9)]
    assert all(row["by"].endswith("@" + row["changes"][0]["name"].split("-")[0]) for row in history)
    assert [len(first.call("dcm", "cluster_diff", old=number)["changes"]) for number in (1, 4, 8)] == [7, 4, 0]


@pytest.mark.parametrize("limit", [versions.MAX_OPERATIONS, 1], ids=["one transaction", "staged"])
def test_old_versions_are_dropped_with_their_keys(
    node: HostedNode, monkeypatch: pytest.MonkeyPatch, limit: int
) -> None:
    for name, value in (("MAX_VERSIONS", 3), ("PART_BYTES", 64), ("MAX_OPERATIONS", limit)):
        monkeypatch.setattr(versions, name, value)
    for name in "abcde":
        assert node.call("greeter", "greet", name=name)
        assert not node.call("greeter", "greet", name=name + "-conflict", if_revision=1)
    monkeypatch.setattr(versions, "MAX_OPERATIONS", 100)
    node.call("dcm", "cluster_rollback", version=3)
    assert sorted(node.call("dcm", "cluster_dump")["greetings"]) == ["a", "b", "c"]
    assert [row["version"] for row in node.call("dcm", "cluster_history")] == [4, 5, 6]
    items = node.call("registry", "ls", prefix=[versions.SUMMARIES_PREFIX, versions.CONTENTS_PREFIX])["items"]
    assert {item["key"].split("/")[3] for item in items} == {"4", "5", "6"}
    with pytest.raises(NotFound, match="version 3 is no longer kept"):
        node.call("dcm", "cluster_diff", old=3)


def test_a_confirmed_prune_is_refused_if_it_would_delete_more(node: HostedNode) -> None:
    node.call("dcm", "cluster_apply", text=condition("a"))
    prune = {"text": "covey: 1\nconditions: {}", "prune": True}
    asked = node.call("dcm", "cluster_apply", **prune, ask=["deletion"])
    assert asked["plan"] and asked["current_version"] == 1
    node.call("resources", "condition_define", text=condition("b"))
    with pytest.raises(ChangedMeanwhile):
        node.call("dcm", "cluster_apply", **prune, confirmed=asked["digest"])

    asked = node.call("dcm", "cluster_apply", **prune, ask=["deletion"])
    node.call("greeter", "greet", name="unrelated")
    applied = node.call("dcm", "cluster_apply", **prune, confirmed=asked["digest"])
    assert (actions(applied), applied["current_version"]) == (["delete conditions/a", "delete conditions/b"], 4)


def test_if_version_is_checked_in_the_transaction(node: HostedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    assert node.call("dcm", "cluster_apply", text=condition("a"), if_version=0)["current_version"] == 1
    for method, arguments in (("cluster_apply", {"text": condition("a")}), ("cluster_rollback", {"version": 1})):
        with pytest.raises(ChangedMeanwhile, match="at version 1, not 2"):
            node.call("dcm", method, **arguments, if_version=2)
    plan_file = ClusterFileHandlers._plan_file

    async def plan_and_write_directly(*arguments: Any) -> Any:
        await node.bus.call("greeter", "write", values={"/greetings/late": {"text": "x"}})
        return await plan_file(*arguments)

    monkeypatch.setattr(ClusterFileHandlers, "_plan_file", plan_and_write_directly)
    with pytest.raises(ChangedMeanwhile, match="at version 2, not 1"):
        node.call("dcm", "cluster_apply", text=condition("b"), if_version=1)
    assert list(node.call("dcm", "cluster_dump")["conditions"]) == ["a"]
