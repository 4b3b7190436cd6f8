"""The section `resources` on in-process nodes with a virtual clock, judged by the calls that a controller receives."""

import asyncio
import importlib
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import call, patch

import covey
import msgspec
import pytest
import yaml
from covey.bus import virtual_clock
from covey.bus.messages import Role
from covey.components.daemon.process.test_harness import HostedCluster, HostedNode
from covey.components.daemon.reload import ReloadHandlers
from covey.components.management.declared.apply import cluster_check, section, validators
from covey.components.registry.settings import MAX_OPERATIONS
from covey.config.loading import yaml_tree
from covey.controllers.runtime.executor import Executor
from covey.errors import Busy, InvalidFile, Refused
from covey.testing import clock, cluster
from support.nodes.fake_packages import put_package
from support.waiting import wait_until

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("instant_threads")]

CODE = """\
import asyncio
from collections import defaultdict

import covey

accounts, calls, faults, discoveries = defaultdict(dict), [], set(), []


class Accounts(covey.Controller):
    description = "accounts.yaml"

    async def discover(self):
        discoveries.append(self.node.name)
        await asyncio.sleep(1 if "slow" in faults else 0)
        if "discover" in faults:
            raise covey.Failed("the database is down")
        for name, values in accounts[self.node.name].items():
            shown = {field: values[field] for field in ("Quota", "Home")}
            yield covey.Found("Account", key={"Name": 7 if "key" in faults else name}, **shown)

    async def define(self, resource, values):
        self._record("define", resource)
        await asyncio.sleep(0.7 if "slow" in faults else 0)
        accounts[self.node.name][resource.key["Name"]] = dict(values)

    async def set(self, resource, values):
        self._record("set", resource)
        if "ignore" not in faults:
            accounts[self.node.name][resource.key["Name"]].update(values)

    async def undefine(self, resource):
        self._record("undefine", resource)
        del accounts[self.node.name][resource.key["Name"]]

    @covey.validator
    async def check(self, resources):
        names = [resource.key["Name"] for resource in resources]
        if "never-checked" in names:
            raise covey.errors.Timeout("the time has run out")  # A real wait would stop the virtual clock.
        return [{"refused": "no such name", "odd": "warning: an odd name"}.get(name, "") for name in names]

    def _record(self, method, resource):
        calls.append(f"{self.node.name} {method} {resource.key['Name']}")
        if method in faults:
            raise covey.Failed("the disk is full")
"""

DESCRIPTION = """\
covey: 1
controller: accounts
classes:
  Account:
    version: 1
    key: [Name]
    discover: {every: 20s}
    attributes:
      Name: {type: string, kind: persistent}
      Home: {type: string, kind: persistent, required: true}
      Quota: {type: uint64, unit: By, kind: persistent, writable: true, default: 0}
      Password: {type: string, kind: persistent, writable: true, sensitive: true}
"""

Start = Callable[..., HostedCluster]


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """The controller's module, which has the state of all nodes."""
    files = {"accounts/__init__.py": CODE, "accounts/accounts.yaml": DESCRIPTION}
    put_package(tmp_path, "covey-accounts", files, {"accounts": "accounts:Accounts"})
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("accounts")
    del sys.modules["accounts"]


@pytest.fixture
def node(world: Any, cluster: Start) -> HostedNode:
    node = cluster(controllers={"accounts": {}})[1]
    node.clock.advance("2s")
    return node


def account(name: str = "ann", *, entry: dict[str, Any] | None = None, **values: Any) -> dict[str, Any]:
    return {name: {"class": "Account", "values": {"Name": name, "Home": "/home", **values}, **(entry or {})}}


def file_text(entries: dict[str, Any]) -> str:
    return yaml.safe_dump({"covey": 1, "resources": entries}, sort_keys=False)


def apply(node: HostedNode, entries: dict[str, Any], **options: Any) -> dict[str, Any]:
    result = node.call("dcm", "cluster_apply", text=file_text(entries), file="c.yaml", **options)
    node.clock.advance("0.5s")
    return result


def refusal(node: HostedNode, entries: dict[str, Any]) -> list[tuple[int, str]]:
    with pytest.raises(InvalidFile) as caught:
        apply(node, entries)
    return [(finding["line"], finding["message"]) for finding in caught.value.details["findings"]]


def states(node: HostedNode, fresh: bool = False) -> dict[str, str]:
    return {item["name"]: item["state"] for item in node.call("resources", "declared", fresh=fresh)["items"]}


def node_changes(result: dict[str, Any]) -> list[str]:
    return [f"{row['action']} {row['name']} {','.join(row['nodes'])}" for row in result["node_changes"]]


def revision(node: HostedNode) -> int:
    return node.call("registry", "ls", prefix="/app/")["revision"]


def restart_resource_manager(node: HostedNode) -> None:
    node.call("dcm", "node_offline")
    node.clock.advance("3s")
    node.call("dcm", "node_online")
    node.clock.advance("10s")


def test_each_node_defines_and_sets_what_concerns_it(world: Any, cluster: Start) -> None:
    nodes = cluster(3, controllers={"accounts": {}}, per_node={3: {"accounts": {"enabled": False}}})
    world.accounts["n2"]["ann"] = {"Home": "/home", "Quota": 5}
    nodes[1].clock.advance("1s")
    nodes[2].call("resources", "refresh")
    entries = account(Quota="1KiB") | account("bob", entry={"nodes": ["n2", "n3"]})

    before = revision(nodes[1])
    planned = apply(nodes[1], entries, plan=True)
    assert node_changes(planned) == ["define ann n1", "set ann n2", "define bob n2", "unknown bob n3"]
    assert planned["node_changes"][1]["note"] == "Quota is 5, not 1024"
    assert (revision(nodes[1]), world.calls) == (before, [])

    apply(nodes[3], entries)
    nodes[1].clock.advance("1s")
    assert sorted(world.calls) == ["n1 define ann", "n2 define bob", "n2 set ann"]
    assert world.accounts["n2"]["ann"]["Quota"] == 1024
    assert [states(node) for node in nodes] == [{}, {}, {"bob": "failed"}]

    before = revision(nodes[1])
    assert not apply(nodes[1], entries)["changed"]
    assert nodes[1].call("dcm", "cluster_dump")["resources"] == entries
    assert (revision(nodes[1]), len(world.calls)) == (before, 3)


def test_a_validator_that_runs_out_of_time_keeps_its_findings_and_the_plan_names_the_rest(
    node: HostedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    def plan(entries: dict[str, Any]) -> list[str]:
        return node.call("dcm", "cluster_apply", text=file_text(entries), plan=True, timeout=60)["warnings"]

    monkeypatch.setattr(validators, "BATCH_SIZE", 1)
    with pytest.raises(InvalidFile, match="no such name"):
        plan(account("refused") | account("never-checked"))
    odd, unchecked = plan(account("odd") | account("never-checked") | account("ann"))
    assert odd.endswith("an odd name")
    assert "the controller of Account has not checked never-checked, ann: " in unchecked
    monkeypatch.setattr(cluster_check, "VALIDATION_SECONDS", 0.0)
    (unchecked,) = plan(account("refused"))
    assert "has not checked refused: the validators of a file may take" in unchecked


def test_a_node_without_the_class_has_another_nodes_validator_check_it(world: Any, cluster: Start) -> None:
    nodes = cluster(2, controllers={"accounts": {}}, per_node={1: {"accounts": {"enabled": False}}})
    assert [message for _, message in refusal(nodes[1], account("refused"))] == ["no such name"]


def test_a_resource_that_appeared_since_the_last_discovery_is_not_defined_again(node: HostedNode, world: Any) -> None:
    world.accounts["n1"]["ann"] = {"Home": "/home", "Quota": 5}
    apply(node, account())
    assert (world.calls, states(node)) == ([], {})


def test_drift_is_reported_and_corrected(node: HostedNode, world: Any) -> None:
    apply(node, account(Quota=1))
    node.clock.advance("5s")
    world.accounts["n1"]["ann"]["Quota"] = 2
    assert states(node, fresh=True) == {"ann": "different"}
    node.clock.advance("1s")
    assert world.accounts["n1"]["ann"]["Quota"] == 1
    world.accounts["n1"].clear()
    node.clock.advance("25s")
    assert world.calls == ["n1 define ann", "n1 set ann", "n1 define ann"]
    corrected = node.call("resources", "declared")["corrected"]
    assert [item["message"] for item in corrected] == [
        "Account 'ann' was corrected: Quota is 2, not 1",
        "Account 'ann' was corrected: it does not exist",
    ]


def test_an_unchanged_apply_corrects_drift_at_once(node: HostedNode, world: Any) -> None:
    apply(node, account(Quota=1))
    world.accounts["n1"]["ann"]["Quota"] = 2
    apply(node, account(Quota=1))
    assert world.accounts["n1"]["ann"]["Quota"] == 1


def test_drift_report_applies_each_version_once_even_across_a_join(node: HostedNode, world: Any) -> None:
    apply(node, account(Quota=1, entry={"drift": "report"}))
    world.accounts["n1"]["ann"]["Quota"] = 2
    restart_resource_manager(node)
    apply(node, account(Quota=1, entry={"drift": "report"}))
    assert (world.calls, states(node)) == (["n1 define ann"], {"ann": "different"})
    apply(node, account(Quota=3, entry={"drift": "report"}))
    assert (world.accounts["n1"]["ann"]["Quota"], states(node)) == (3, {})


def test_a_join_corrects_what_changed_meanwhile(node: HostedNode, world: Any) -> None:
    apply(node, account(Quota=1))
    world.accounts["n1"]["ann"]["Quota"] = 2
    restart_resource_manager(node)
    assert world.accounts["n1"]["ann"]["Quota"] == 1


def test_a_renamed_node_follows_the_declarations_for_its_new_name(node: HostedNode, world: Any) -> None:
    apply(node, account(entry={"nodes": ["n1"]}))
    with pytest.raises(Refused, match=r"n1 cannot be renamed safely: resources\.ann\.nodes lists it"):
        node.call("dcm", "node_modify", number=1, name="alpha")
    node.call("dcm", "node_modify", number=1, name="alpha", force=True)
    assert node_changes(apply(node, account("bob", entry={"nodes": ["alpha"]}))) == ["define bob alpha"]
    assert (world.calls, states(node)) == (["n1 define ann", "n1 define bob"], {})


def test_many_changes_do_not_keep_a_discovery_repeating(node: HostedNode, world: Any) -> None:
    world.faults.add("slow")
    virtual_clock.suspended.clear()  # The test acts while the controller's thread is at work.
    text = file_text({f"user{index}": account(Name=f"user{index}")["ann"] for index in range(80)})

    async def discover_during_the_changes() -> None:
        await wait_until(lambda: world.calls)
        assert len(world.calls) <= 48, "at least two batches of changes remain"
        world.discoveries.clear()
        await node.bus.call("resources", "declared", fresh=True)
        await wait_until(lambda: len(world.accounts["n1"]) == 80)

    async def story() -> None:
        # The changes begin before the apply returns, by as long as the disk takes.
        applying = node.bus.call("dcm", "cluster_apply", text=text, file="c.yaml")
        await asyncio.gather(applying, discover_during_the_changes())

    node.clock.run(story())
    node.clock.advance("3s")
    assert (len(world.calls), states(node)) == (80, {})
    assert len(world.discoveries) in (2, 3), "one is repeated if it overlaps a change, and one follows the changes"


def test_nothing_is_ever_undefined(node: HostedNode, world: Any) -> None:
    apply(node, account() | account("bob"))
    result = apply(node, account(Home="/srv"), prune=True)
    node.clock.advance("30s")
    assert node_changes(result) == ["skip ann n1", "release bob n1"]
    assert (sorted(world.calls), states(node)) == (["n1 define ann", "n1 define bob"], {"ann": "different"})


def test_a_failed_change_is_retried_with_back_off_and_reported(node: HostedNode, world: Any) -> None:
    world.faults.add("define")
    apply(node, account())
    node.clock.advance("60s")
    assert 4 <= len(world.calls) <= 7
    (item,) = node.call("resources", "declared")["items"]
    assert item["state"] == "failed" and "the disk is full" in item["message"]
    world.faults.clear()
    node.clock.advance("65s")
    assert "ann" in world.accounts["n1"] and states(node) == {}


@pytest.mark.parametrize("fault", ["discover", "key"])
def test_nothing_is_corrected_after_a_failed_or_partial_discovery(node: HostedNode, world: Any, fault: str) -> None:
    world.accounts["n1"]["bob"] = {"Home": "/home", "Quota": 0}
    world.faults.add(fault)
    apply(node, account())
    node.clock.advance("30s")
    assert (world.calls, states(node, fresh=True)) == ([], {"ann": "unknown"})
    world.faults.clear()
    node.clock.advance("61s")  # With the plan's own discovery, the back-off has reached its limit.
    assert (world.calls, states(node)) == (["n1 define ann"], {})


def test_a_manual_change_of_a_declared_value_warns_that_it_will_be_undone(node: HostedNode, world: Any) -> None:
    def change(method: str, **arguments: Any) -> list[str]:
        warnings = node.call("resources", method, cls="Account", key="ann", **arguments)["warnings"]
        node.clock.advance("10s")
        return warnings

    apply(node, account(Quota=1))
    assert change("set", values={"Quota": 1, "Password": "undeclared"}) == []
    assert "declares Quota in resources/ann, so covey will restore" in change("set", values={"Quota": 2})[0]
    assert world.accounts["n1"]["ann"]["Quota"] == 1
    assert "covey will define it again" in change("undefine", if_reversible=False)[0]
    assert "ann" in world.accounts["n1"]


@pytest.mark.parametrize("can_check", [True, False])
def test_a_password_that_was_changed_by_hand_is_corrected(
    world: Any, cluster: Start, tmp_path: Path, caplog: pytest.LogCaptureFixture, can_check: bool
) -> None:
    """Without a `secret_check`, other drift must show that somebody was at work. Only a success is logged."""

    async def holds(self: Any, resource: Any, name: str, value: str) -> bool:
        return world.accounts["n1"]["ann"][name] == value

    if can_check:
        world.Accounts.holds = covey.secret_check(holds)
    node = cluster(controllers={"accounts": {}})[1]
    path = tmp_path / "password"
    path.touch(0o600)
    path.write_text("the-secret")
    apply(node, account(Quota=1, Password={"file": str(path)}))
    node.clock.advance("5s")
    node.call("dcm", "plugin_restart", name="accounts")
    node.clock.advance("45s")
    assert len(world.calls) == 1 + can_check

    world.faults.add("ignore")
    world.accounts["n1"]["ann"] |= {"Password": "by-hand"} | ({} if can_check else {"Quota": 2})
    node.clock.advance("25s")
    assert "ann" in states(node) and "was corrected:" not in caplog.text
    assert not node.call("resources", "declared")["corrected"]

    world.faults.clear()
    node.clock.advance("60s")
    assert world.accounts["n1"]["ann"]["Password"] == "the-secret"
    assert "the-secret" not in caplog.text + repr(node.call("registry", "ls", prefix="/"))

    caplog.clear()
    node.clock.advance("6m")
    world.accounts["n1"]["ann"] |= {"Password": "by-hand"} | ({} if can_check else {"Quota": 2})
    node.clock.advance("25s")
    assert (world.accounts["n1"]["ann"]["Password"], states(node)) == ("the-secret", {})
    assert caplog.text.count("was corrected:") == 1


def test_a_secret_comes_from_the_nodes_file_and_is_never_stored(node: HostedNode, world: Any, tmp_path: Path) -> None:
    path = tmp_path / "password"
    entries = account(Password={"file": str(path)})
    assert "cannot be read" in apply(node, entries)["node_changes"][0]["note"]
    assert (world.calls, states(node)) == ([], {"ann": "failed"})
    path.touch(0o600)
    for secret in ("first-secret", "second-secret"):
        path.write_text(f"{secret}\n")
        node.clock.advance("45s")
        assert world.accounts["n1"]["ann"]["Password"] == secret
    assert (world.calls, states(node)) == (["n1 define ann", "n1 set ann"], {})

    assert node.call("resources", "set", cls="Account", key="ann", values={"Password": "manual"})["warnings"]
    node.clock.advance("10s")
    assert world.accounts["n1"]["ann"]["Password"] == "second-secret"
    assert "-secret" not in repr(node.call("registry", "ls", prefix="/"))
    assert not [file for file in node.state.rglob("*") if file.is_file() and b"d-secret" in file.read_bytes()]


def test_a_file_reference_needs_an_admin_and_an_operators_plan_does_not_read_it(
    node: HostedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    plan, roles = section.DeclarationSection.plan, []

    async def as_operator(self: Any, file: Any) -> Any:
        planned = await plan(self, msgspec.structs.replace(file, role=Role.OPERATOR))
        roles.append(planned.role)
        return planned

    monkeypatch.setattr(section.DeclarationSection, "plan", as_operator)
    assert node_changes(apply(node, account(Quota=1), plan=True)) == ["define ann n1"]
    assert node_changes(apply(node, account(Password={"file": "/missing"}), plan=True)) == []
    assert roles == [Role.OPERATOR, Role.ADMIN]


def test_declarations_wait_for_the_controller_settings_that_came_with_them(
    node: HostedNode, world: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The old settings may lead to other data, such as another database server."""

    async def refuse(self: ReloadHandlers) -> None:
        raise Busy("an action is running")

    with monkeypatch.context() as patched:
        patched.setattr(ReloadHandlers, "switch_to_cluster_settings", refuse)
        text = file_text(account()) + "controllers: {accounts: {memory: 2GiB}}\n"
        node.call("dcm", "cluster_apply", text=text, timeout=60)
        node.clock.advance("3s")
        assert (world.calls, states(node)) == ([], {"ann": "missing"})
    node.clock.advance("20s")
    assert (world.calls, states(node)) == (["n1 define ann"], {})


def test_invalid_declarations_are_refused_with_their_lines(node: HostedNode) -> None:
    apply(node, account())
    before = revision(node)
    for entries, line, text in [
        (account(Password="hunter2"), 8, "Password has a sensitive value"),
        (account(Password={"file": "relative"}), 9, "needs an absolute path"),
        (account(Home={"file": "/etc/shadow"}), 8, "Home is not sensitive"),
        (account(Qouta=1), 8, "did you mean 'Quota'"),
        (account(Quota=10**30), 8, "not a valid uint64"),
        (account(Quota=-1), 8, "not a valid uint64"),
        (account(entry={"class": "Acount"}), 4, "no online node has a class 'Acount'"),
        (account(entry={"nodes": ["n9"]}), 9, "there is no node named 'n9'"),
        (account(entry={"nodes": []}), 8, "at least 1"),
        (account("again", Name="ann"), 6, "already declared as ann"),
    ]:
        ((found_line, message),) = refusal(node, entries)
        assert text in message and abs(found_line - line) <= 1, (entries, found_line, message)
    assert revision(node) == before


def test_common_mistakes_get_a_hint_that_leads_to_a_valid_file(node: HostedNode) -> None:
    for content, hint in [
        ({"resources": account(entry={"nodes": "all"})}, "omit 'nodes'"),
        ({"resources": account(entry={"nodes": ["all"]})}, "omit 'nodes'"),
        ({"resources": account(entry={"Quota": 1})}, "move it under 'values'"),
        ({"resources": account(Home=1.1)}, "put the value in quotes"),
        ({"controllers": {"exec": {"classes": {}}}}, "move it under 'options'"),
    ]:
        with pytest.raises(InvalidFile) as caught:
            node.call("dcm", "cluster_apply", text=yaml.safe_dump({"covey": 1, **content}), file="c.yaml")
        (finding,) = caught.value.details["findings"]
        assert hint in finding["hint"], finding


def test_declaring_a_resource_of_an_exec_class_says_where_to_list_it(cluster: Start) -> None:
    node = cluster(controllers={"exec": {}})[1]
    marker = {
        "version": 1,
        "key": ["Name"],
        "attributes": {"Name": {"type": "string", "kind": "persistent"}},
        "exec": {"resources": [{"Name": "web"}], "command": ["true"]},
    }
    content = {
        "covey": 1,
        "controllers": {"exec": {"options": {"classes": {"Marker": marker}}}},
        "resources": {"a": {"class": "Marker", "values": {"Name": "a"}}},
    }
    planned = node.call("dcm", "cluster_apply", text=yaml.safe_dump(content), file="c.yaml", plan=True)
    assert any("cannot create or change a resource; list it under `exec.res" in each for each in planned["warnings"])


def test_a_failing_first_node_holds_the_others_back_until_a_retry_succeeds(world: Any, cluster: Start) -> None:
    first, second = cluster(2, controllers={"accounts": {}})

    def findings() -> list[str]:
        return [each["message"] for each in second.call("resources", "findings") if each["code"] == "doctor.rollout"]

    first.clock.advance("2s")
    apply(first, account(Quota=1))
    world.faults.add("set")
    assert not apply(first, account("renamed", Name="ann", Quota=2), prune=True)["warnings"]
    world.accounts["n2"].clear()
    first.clock.advance("25s")
    assert world.accounts["n2"]["ann"]["Quota"] == 1, "the previous values are enforced, also under a new name"
    assert "n2 set ann" not in world.calls and states(second) == {"renamed": "pending"}
    assert findings()[0].startswith("the rollout is stuck on n1: resources/renamed: ")

    world.faults.clear()
    assert second.call("resources", "rollout_retry")["state"] == "running"
    first.clock.advance("2s")
    assert ([world.accounts[name]["ann"]["Quota"] for name in ("n1", "n2")], findings()) == ([2, 2], [])
    assert [item["key"] for item in first.call("registry", "ls", prefix="/declared-rollout/")["items"]] == [
        "/declared-rollout/progress"
    ]


def test_a_class_that_the_same_file_introduces_is_tried_on_one_node_first(world: Any, cluster: Start) -> None:
    first, _ = cluster(2, controllers={"accounts": {}})
    first.call("dcm", "cluster_apply", text="covey: 1\ncontrollers: {accounts: {enabled: false}}\n")
    first.clock.advance("2s")
    world.faults.add("define")
    text = file_text(account(entry={"rollout": {}})) + "controllers: {accounts: {enabled: true}}\n"
    first.call("dcm", "cluster_apply", text=text)
    first.clock.advance("4s")
    assert (first.call("resources", "rollout_status")["state"], world.calls) == ("halted", ["n1 define ann"])


def test_a_restart_of_the_resource_managers_does_not_halt_a_rollout(world: Any, cluster: Start) -> None:
    first, _ = cluster(2, controllers={"accounts": {}})
    world.faults.add("slow")
    text = file_text(account(entry={"rollout": {}})) + "controllers: {host: {poll: 1m}}\n"
    first.call("dcm", "cluster_apply", text=text)
    first.clock.advance("15s")
    assert first.call("resources", "rollout_status")["state"] == "complete"


def test_an_unchanged_apply_retries_a_halted_rollout(node: HostedNode, world: Any) -> None:
    entries = account(entry={"rollout": {"timeout": "90s"}})
    world.faults.add("define")
    apply(node, entries)
    assert node.call("resources", "rollout_status")["state"] == "halted"
    assert node.call("dcm", "cluster_dump")["resources"] == entries
    world.faults.clear()
    assert "is retried" in apply(node, entries)["warnings"][0]
    assert (node.call("resources", "rollout_status")["state"], list(world.accounts["n1"])) == ("complete", ["ann"])


def test_a_node_that_gives_up_while_catching_up_halts_the_rollout_until_its_turn(world: Any, cluster: Start) -> None:
    first, second, third = cluster(3, controllers={"accounts": {}})

    def status() -> tuple[str, str]:
        rollout = first.call("resources", "rollout_status")
        return rollout["state"], rollout["nodes"][-1]["state"]

    def entries(quota: int) -> dict[str, Any]:
        return account(Quota=quota, entry={"rollout": {"at_once": 1}})

    first.clock.advance("2s")
    apply(first, entries(1))
    first.clock.advance("2s")
    third.call("dcm", "node_offline")
    first.clock.advance("3s")
    apply(first, entries(2))
    first.clock.advance("2s")
    assert status() == ("complete", "offline")
    world.faults.add("set")
    third.call("dcm", "node_online")
    first.clock.advance("6s")
    assert status() == ("halted", "failed")
    assert [each["severity"] for each in second.call("resources", "findings")] == ["error"]

    world.faults.clear()
    world.calls.clear()
    apply(first, entries(3))
    first.clock.advance("3s")
    assert (world.calls, status()) == (["n1 set ann", "n2 set ann", "n3 set ann"], ("complete", "done"))


def test_a_retry_of_a_failed_correction_is_a_turn(node: HostedNode, world: Any) -> None:
    apply(node, account(Quota=1, entry={"rollout": {}}))
    world.accounts["n1"]["ann"]["Quota"] = 2
    world.faults.add("set")
    node.clock.advance("25s")
    assert "given up outside a turn" in node.call("resources", "rollout_status")["message"]
    world.faults.clear()
    assert node.call("resources", "rollout_retry")["state"] == "running"
    node.clock.advance("1s")
    assert (node.call("resources", "rollout_status")["state"], world.accounts["n1"]["ann"]["Quota"]) == ("complete", 1)


def test_only_a_difference_that_is_meant_to_stay_is_marked(node: HostedNode, world: Any) -> None:
    apply(node, account(Quota=1, entry={"drift": "report"}) | account("bob"))
    world.accounts["n1"]["ann"]["Quota"], world.accounts["n1"]["bob"]["Home"] = 2, "/srv"
    items = node.call("resources", "declared", fresh=True)["items"]
    assert {item["name"]: item.get("is_left") for item in items} == {"ann": True, "bob": None}


def test_all_declarations_can_be_replaced_in_one_transaction(node: HostedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    assert 2 * cluster_check.MAX_DECLARATIONS + 4 <= MAX_OPERATIONS
    monkeypatch.setattr(cluster_check, "MAX_DECLARATIONS", 2)
    apply(node, account("a") | account("b"))
    assert refusal(node, account("c"))[0][1] == "there would be 3 declarations; the limit is 2"
    assert apply(node, account("c") | account("d"), prune=True)["changed"]
    assert "the limit is 524288" in refusal(node, account("c", Home="x" * 600_000))[0][1]


@pytest.mark.smoke
def test_a_plan_shows_a_long_text_that_differs_on_a_node_as_a_diff(world: Any, cluster: Start) -> None:
    node, home = cluster(controllers={"accounts": {}})[1], "/home" * 20
    world.accounts["n1"]["ann"] = {"Home": f"{home}/old", "Quota": 5}
    node.clock.advance("1s")
    node.call("resources", "refresh")
    (row,) = apply(node, account(Home=f"{home}/new"), plan=True)["node_changes"]
    assert "/old', not '…" in row["note"]
    assert row["diffs"] == {"Home": ["@@ -1 +1 @@", f"-{home}/old", f"+{home}/new"]}


def test_a_failing_declaration_raises_an_alert_until_it_is_known_to_match(world: Any, node: HostedNode) -> None:
    def is_firing() -> bool:
        return "declaration-failing" in [row["name"] for row in node.call("resources", "condition_ls") if row["fired"]]

    node.call("dcm", "cluster_apply", text=file_text(account()))
    node.clock.advance("5s")
    world.faults.add("define")
    world.accounts["n1"].clear()
    node.clock.advance("110s")
    assert is_firing()
    world.faults.add("discover")
    node.clock.advance("60s")
    assert is_firing()
    world.accounts["n1"]["ann"] = {"Home": "/home", "Quota": 0}
    world.faults.clear()
    node.clock.advance("90s")
    assert not is_firing()


def test_an_apply_parses_the_declarations_once_and_reports_their_syntax_errors(node: HostedNode) -> None:
    with patch.object(yaml_tree, "resolve", wraps=yaml_tree.resolve) as resolve:
        apply(node, account(Home="/srv/once"))
    assert resolve.call_args_list.count(call("/srv/once")) == 1

    text = "covey: 1\nconditions: {}\nresources:\n  ann: {class: Account, values: {Name: ann, Name: bob, Home: /}}\n"
    with pytest.raises(InvalidFile) as caught:
        node.call("dcm", "cluster_apply", text=text)
    assert [finding["code"] for finding in caught.value.details["findings"]] == ["cluster.duplicate_key"]


@pytest.mark.parametrize("allows", [False, True])
def test_a_plugin_reuses_its_threads_only_if_it_allows_that(world: Any, cluster: Start, allows: bool) -> None:
    if allows:
        world.Accounts.reuses_threads = True
    with patch.object(Executor, "call", autospec=True, side_effect=Executor.call) as calls:
        cluster(controllers={"accounts": {}, "host": {}})[1].clock.advance("2s")
    reuses = {each.args[0]._name: each.args[0].threads.linger_seconds > 0 for each in calls.call_args_list}
    assert (reuses["host"], reuses["accounts"]) == (True, allows)
