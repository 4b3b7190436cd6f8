"""A deletion by hand has the safeguards of an apply."""

import asyncio
import json

import pytest
from covey.errors import Refused
from covey.testing import clock, cluster
from support.declared.stores import CLASSES, site
from support.nodes.hosted_commands import with_commands

__all__ = ["clock", "cluster", "site"]  # fixtures

pytestmark = pytest.mark.slow


def key_of(site, cls):
    return str(site.root / "found") if cls == "File" else "found"


def test_a_protected_resource_is_refused_whatever_the_caller_allows(site):
    site.apply(site.entries("found", protect=True))
    for cls in CLASSES:
        with pytest.raises(Refused, match=f"resources/{cls}-found protects {cls}"):
            site.node.call("resources", "undefine", cls=cls, key=key_of(site, cls), force=True, if_reversible=False)
    with pytest.raises(Refused, match="resources/File-found protects File"):
        site.node.call("resources", "set", cls="File", key=key_of(site, "File"), values={"Type": "absent"})
    assert site.contents("found") == ["ours"] * 3


def test_only_the_data_of_a_declared_resource_need_consent(site):
    site.apply(site.entries("found", drift="report"))
    resources = site.node.bus.resources
    for cls in ("Account", "Bucket"):
        site.objects[cls]["found"]["mail"] = "unread"
        with pytest.raises(Refused, match=f"deleting {cls} found on .* is irreversible"):
            site.node.run(resources.undefine(cls, "found", force=True))
        assert site.objects[cls]["found"]["mail"] == "unread"
    (node,) = with_commands([site.node])
    command = ("resource", "undefine", "Account", "found", "--yes")
    assert [node.covey(*command).code, node.covey(*command, "--allow-irreversible").code] == [5, 0]
    site.node.run(resources.undefine("Bucket", "found", if_reversible=False))
    site.node.run(resources.undefine("File", key_of(site, "File")))
    assert site.contents("found") == [None] * 3

    site.node.run(resources.define("Bucket", {"Name": "undeclared", "Content": ""}))
    site.node.run(resources.undefine("Bucket", "undeclared"))
    assert site.objects["Bucket"] == {}


def test_a_queued_deletion_is_refused_if_the_resource_has_become_protected(site, monkeypatch):
    site.apply(site.entries("found", classes=["Account"]))
    node, resources = site.node, site.node.bus.resources
    protected = json.dumps({"covey": 1, "resources": site.entries("found", classes=["Account"], protect=True)})
    may_finish = asyncio.Event()

    async def wait(*_):
        await may_finish.wait()

    async def protect_meanwhile():
        change = asyncio.create_task(resources.set("Account", "found", {"Content": "ours"}))
        await asyncio.sleep(1)
        deletion = asyncio.create_task(resources.undefine("Account", "found", if_reversible=False))
        await asyncio.sleep(1)
        await node.bus.call("dcm", "cluster_apply", text=protected)
        assert not deletion.done()
        may_finish.set()
        await change
        await deletion

    monkeypatch.setattr(site.plugin.Accounts, "set", wait)
    with pytest.raises(Refused, match="protects Account found"):
        node.run(protect_meanwhile())
    assert site.contents("found")[1] == "ours"
