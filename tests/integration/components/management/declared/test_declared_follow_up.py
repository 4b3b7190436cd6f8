"""Order, `on_change`, checks and returns on an in-process node, judged by the calls that a controller receives."""

import importlib
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from covey.components.daemon.process.test_harness import HostedCluster, HostedNode
from covey.components.management.declared.apply.review import needs_admin
from covey.errors import InvalidFile, Refused
from covey.testing import clock, cluster
from support.nodes.fake_packages import put_package

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("instant_threads")]

CODE = """\
from pathlib import Path

import covey

sites, daemons, calls, faults = {}, {}, [], set()


class Web(covey.Controller):
    description = "web.yaml"

    async def discover(self):
        for cls, resources in (("Site", sites), ("Daemon", daemons)):
            for name, values in resources.items():
                yield covey.Found(cls, key={"Name": name}, **values)

    async def define(self, resource, values):
        return self._write("define", resource, values)

    async def set(self, resource, values):
        return self._write("set", resource, values)

    def _write(self, method, resource, values):
        name = resource.key["Name"]
        calls.append(f"{method} {name} {values.get('Text', '')}".strip())
        values = {field: value.lower() if field == "Text" else value for field, value in values.items()}
        values.pop("Password", None)
        (sites if resource.class_name == "Site" else daemons).setdefault(name, {}).update(values)
        if method in faults:
            raise covey.Failed("the reload failed")
        return values

    @covey.action("Daemon", "Reload")
    async def reload(self, resource, *, Token):
        calls.append(f"reload {resource.key['Name']}")
        if any(site["Text"] == "unreadable" for site in sites.values()):
            raise covey.Failed("syntax error")
        Path(self.node.state, "live").write_text(" ".join(site["Text"] for site in sites.values()))

    @covey.action("Daemon", "Start")
    @covey.action("Daemon", "Stop")
    async def switch(self, resource):
        pass
"""

DESCRIPTION = """\
covey: 2
controller: web
classes:
  Site:
    version: 1
    key: [Name]
    attributes:
      Name: {type: string, kind: persistent}
      Text: {type: string, kind: persistent, writable: true, default: ''}
      Password: {type: string, kind: persistent, writable: true, sensitive: true}
  Daemon:
    version: 1
    key: [Name]
    attributes:
      Name: {type: string, kind: persistent}
      ShouldRun: {type: bool, kind: persistent, writable: true, default: true}
    actions:
      Reload: {arguments: {Token: {type: string, sensitive: true, optional: true}}}
      Start: {}
      Stop: {}
"""

RELOAD = {"class": "Daemon", "key": "web", "action": "Reload"}
CHECK = ["sh", "-c", 'if grep broken "$COVEY_STATE/live"; then echo "500 on $COVEY_NODE_NAME" >&2; exit 22; fi']


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    put_package(tmp_path, "covey-web", {"web/__init__.py": CODE, "web/web.yaml": DESCRIPTION}, {"web": "web:Web"})
    sys.modules.pop("web", None)  # A controller that restarted as the last test ended may have imported another.
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("web")
    del sys.modules["web"]


@pytest.fixture
def node(world: Any, cluster: Callable[..., HostedCluster]) -> HostedNode:
    node = cluster(controllers={"web": {}})[1]
    node.clock.advance("2s")
    return node


def site(text: str = "old", name: str = "shop", **entry: Any) -> dict[str, Any]:
    return {name: {"class": "Site", "values": {"Name": name, "Text": text}, **entry}}


def daemon(*after: str, runs: bool = True) -> dict[str, Any]:
    return {"web": {"class": "Daemon", "values": {"Name": "web", "ShouldRun": runs}, "after": list(after)}}


def checked_site(text: str) -> dict[str, Any]:
    return site(text, on_change=[RELOAD], rollout={"check": CHECK}) | daemon("shop")


def apply(node: HostedNode, entries: dict[str, Any], seconds: float = 3, **options: Any) -> dict[str, Any]:
    text = yaml.safe_dump({"covey": 1, "resources": entries}, sort_keys=False)
    result = node.call("dcm", "cluster_apply", text=text, file="c.yaml", **options)
    node.clock.advance(f"{seconds}s")
    return result


def items(node: HostedNode) -> list[dict[str, Any]]:
    return node.call("resources", "declared", fresh=True)["items"]


def restart(node: HostedNode) -> None:
    node.call("dcm", "node_offline")
    node.clock.advance("3s")
    node.call("dcm", "node_online")
    node.clock.advance("5s")


def test_a_site_that_fails_its_check_is_set_back_and_reloaded(node: HostedNode, world: Any) -> None:
    apply(node, checked_site("old"))
    assert (world.calls, items(node)) == (["define shop old", "define web", "reload web"], [])
    world.calls.clear()
    apply(node, checked_site("broken"), seconds=5)
    assert world.calls == ["set shop broken", "reload web", "set shop old", "reload web"]
    assert (node.state / "live").read_text() == "old"
    restart(node)
    assert len(world.calls) == 4
    assert b"broken" not in (node.state / "live").read_bytes()


def test_a_site_whose_reload_fails_is_set_back_without_a_rollout_key(node: HostedNode, world: Any) -> None:
    apply(node, site("old", on_change=[RELOAD]) | daemon("shop"))
    world.calls.clear()
    apply(node, site("unreadable", on_change=[RELOAD]), seconds=5)
    assert world.calls == ["set shop unreadable", "reload web", "set shop old", "reload web"]
    status = node.call("resources", "rollout_status")
    assert status["state"] == "halted"
    assert "syntax error; the previous values are back" in status["message"]


def test_a_correction_that_is_undone_is_not_listed(node: HostedNode, world: Any, tmp_path: Path) -> None:
    fault = tmp_path / "fault"
    apply(node, site(rollout={"check": ["test", "!", "-e", str(fault)]}), seconds=5)

    def edit(text: str) -> tuple[str, list[str]]:
        world.sites["shop"]["Text"] = text
        items(node)
        node.clock.advance("10s")
        corrections = node.call("resources", "declared")["corrected"]
        return world.sites["shop"]["Text"], [each["message"] for each in corrections]

    first = "Site 'shop' was corrected: Text is 'first', not 'old'"
    assert edit("first") == ("old", [first])
    fault.touch()
    assert edit("second") == ("second", [first])
    assert "was given up" in items(node)[0]["message"]


def test_the_release_of_a_failed_new_resource_says_how_to_remove_it(node: HostedNode) -> None:
    apply(node, daemon())
    apply(node, site("broken", on_change=[RELOAD], rollout={"check": ["false"], "timeout": "1s"}), seconds=4)
    assert "roll back with --undefine" in node.call("resources", "rollout_status")["message"]
    for plan in (True, False):
        (warning,) = node.call("dcm", "cluster_rollback", version=1, plan=plan)["warnings"]
        assert "stays in effect" in warning and "resource undefine Site shop --node n1" in warning


def test_a_failed_set_and_a_normal_form_outlast_a_restart(node: HostedNode, world: Any) -> None:
    apply(node, site("old"))
    world.faults.add("set")
    apply(node, site("new"))
    restart(node)
    (item,) = items(node)
    assert (world.sites["shop"]["Text"], item["state"]) == ("new", "failed")
    assert "the reload failed" in item["message"]

    world.faults.clear()
    apply(node, site("UTF-8"))
    world.calls.clear()
    restart(node)
    assert (world.calls, items(node)) == ([], [])
    (note,) = node.call("resources", "declared")["corrected"]
    assert "adjusted by its controller: Text is 'utf-8', not the declared 'UTF-8'" in note["message"]


def test_a_secret_that_is_only_sent_again_triggers_nothing(node: HostedNode, world: Any, tmp_path: Path) -> None:
    (path := tmp_path / "password").touch(0o600)
    path.write_text("first-secret")
    entries = site(on_change=[RELOAD]) | daemon()
    entries["shop"]["values"]["Password"] = {"file": str(path)}
    apply(node, entries)
    world.calls.clear()
    restart(node)
    assert world.calls == ["set shop"]
    path.write_text("second-secret")
    restart(node)
    assert world.calls == ["set shop", "set shop", "reload web"]
    assert b"-secret" not in next(node.state.rglob("declared.journal")).read_bytes()


def test_a_stopped_daemon_gets_the_values_but_no_reload_and_no_check(node: HostedNode, world: Any) -> None:
    apply(node, site("new", on_change=[RELOAD], rollout={"check": ["false"]}) | daemon("shop", runs=False), seconds=6)
    assert (world.calls, items(node)) == (["define shop new", "define web"], [])


def test_a_node_takes_its_own_values_including_the_key(node: HostedNode, world: Any) -> None:
    apply(node, {"shop": {"class": "Site", "values": {"Text": "a"}, "per_node": {"n1": {"Name": "own", "Text": "b"}}}})
    assert world.calls == ["define own b"]
    with pytest.raises(Refused, match=r"resources\.shop\.per_node lists it"):
        node.call("dcm", "node_modify", number=1, name="alpha")


def test_mistakes_in_the_order_the_actions_and_the_nodes_values_are_refused(node: HostedNode) -> None:
    apply(node, site() | daemon("shop"))
    for entries, text in [
        (site(after=["wbe"]), "shop comes after 'wbe'"),
        (site(after=["web"]), "wait for each other"),
        (site(after=["shop"]), "shop -> shop"),
        (site(per_node={"n9": {"Text": "x"}}), "there is no node named 'n9'"),
        (site(per_node={"n1": {"Txet": "x"}}), "did you mean 'Text'"),
        (site(per_node={"n1": {"Password": "hunter2"}}), "Password has a sensitive value"),
        (site(name="other", per_node={"n1": {"Name": "shop"}}), "already declared as shop"),
        (site(on_change=[RELOAD | {"class": "Demon"}]), "no online node has a class 'Demon'"),
        (site(on_change=[RELOAD | {"action": "Relaod"}]), "Relaod"),
        (site(on_change=[RELOAD | {"key": ""}]), "is not a key of Daemon"),
        (site(on_change=[RELOAD | {"arguments": {"Force": True}}]), "there is no argument 'Force'"),
        (site(on_change=[RELOAD | {"arguments": {"Token": "hunter2"}}]), "Token is sensitive"),
        (site(on_change=[RELOAD, RELOAD]), "listed twice"),
        (site(rollout={"check": ["curl -f localhost"]}), "without a shell"),
    ]:
        with pytest.raises(InvalidFile) as caught:
            apply(node, entries)
        (finding,) = caught.value.details["findings"]
        assert text in finding["message"]
    with pytest.raises(InvalidFile, match="web comes after 'shop'"):
        apply(node, daemon("shop"), prune=True)


def test_a_check_and_a_nodes_file_reference_need_an_admin() -> None:
    plain, checked = site()["shop"], site(rollout={"check": ["true"]})["shop"]
    assert not needs_admin(plain, plain | {"rollout": {"at_once": 1}, "on_change": [RELOAD]})
    assert all(needs_admin(*change) for change in [(plain, checked), (checked, plain), (checked, None)])
    assert needs_admin(None, plain | {"per_node": {"n1": {"Password": {"file": "/secret"}}}})


def test_a_fresh_comparison_does_not_reuse_a_discovery_of_the_same_instant(node: HostedNode, world: Any) -> None:
    apply(node, site(drift="report"))
    world.sites["shop"] = {"Text": "old"}
    assert items(node) == []
    world.sites["shop"] = {"Text": "by hand"}
    assert [item["state"] for item in items(node)] == ["different"]
