"""A removal that an outage has delayed leaves what another program has put under the same key meanwhile."""

import pytest
import yaml
from covey.errors import Failed
from covey.testing import clock, cluster
from support.declared.stores import site

__all__ = ["clock", "cluster", "site"]  # fixtures

pytestmark = pytest.mark.slow


def list_skipped_removals(node):
    assert not node.call("registry", "get", key="/declared-removals")["value"]["items"]
    return [name for version in node.call("dcm", "cluster_history") for name in version.get("skipped_removals", ())]


@pytest.mark.parametrize("command", ["apply", "rollback"])
def test_a_node_that_returns_removes_only_the_files_that_it_knows(cluster, tmp_path, command):
    first, second = cluster(2, controllers={"file": {}})
    names = ("created", "adopted", "absent", "untouched")
    paths = {name: tmp_path / name for name in names}
    paths["adopted"].write_text("original")

    def declare(**values_by_name):
        resources = {
            name: {"class": "File", "nodes": ["n2"], "values": {"Path": str(tmp_path / name), **values}}
            for name, values in {"other": {}, **values_by_name}.items()
        }
        return {"text": yaml.safe_dump({"covey": 1, "resources": resources}), "prune": True}

    version = first.call("dcm", "cluster_apply", **declare())["current_version"]
    ours = {"Content": "ours"}
    first.call("dcm", "cluster_apply", **declare(created=ours, adopted=ours, absent={"Type": "absent"}, untouched=ours))
    first.clock.advance("3s")
    second.call("dcm", "node_offline")
    first.clock.advance("3s")
    arguments = declare() if command == "apply" else {"version": version}
    undefine = [("File", str(path), "n2") for path in paths.values()]
    first.call("dcm", f"cluster_{command}", undefine=undefine, **arguments)
    for name in ("created", "adopted", "absent"):
        paths[name].unlink(missing_ok=True)
        paths[name].write_text("theirs")
    second.call("dcm", "node_online")
    first.clock.advance("6s")
    assert [path.read_text() if path.exists() else None for path in paths.values()] == ["theirs"] * 3 + [None]
    assert {"created", "adopted"} <= set(list_skipped_removals(first))


def test_a_backend_that_returns_loses_only_the_resources_that_the_node_knows(site, monkeypatch):
    classes = ("Account", "Bucket")
    site.apply(site.entries("replaced", classes=classes) | site.entries("untouched", classes=classes))

    async def fail(*_):
        raise Failed("the backend is down")

    with monkeypatch.context() as outage:
        outage.setattr(site.plugin.Buckets, "discover", fail)
        nodes = {"Account": "n1", "Bucket": "actor:buckets"}
        undefine = [(cls, key, nodes[cls]) for cls in classes for key in ("replaced", "untouched")]
        site.node.call("dcm", "cluster_apply", text="covey: 1\nresources: {}", prune=True, undefine=undefine)
        site.node.clock.advance("3s")
        assert site.contents("replaced") == [None, "ours", "ours"]
        for objects in site.objects.values():
            objects["replaced"] = {"Content": "theirs"}
    site.node.clock.advance("20s")
    assert site.contents("replaced") == [None, "theirs", "theirs"]
    assert site.contents("untouched") == [None] * 3
    assert list_skipped_removals(site.node) == ["Account-replaced", "Bucket-replaced"]


def test_an_edit_from_before_the_plan_does_not_stop_a_removal(site):
    site.apply(site.entries("edited", drift="report"))
    (site.root / "edited").write_text("edited")
    for objects in site.objects.values():
        objects["edited"]["Content"] = "edited"
    site.apply({})
    assert site.contents("edited") == [None] * 3
